"""Downloads a dense Granite 4 model, and writes it as a GGUF file.

Usage: convert.py NAME FILE REFUSAL_FILE. If the hub doesn't serve the model, this writes why to the last, and fails.

llama.cpp's own converter needs PyTorch, which is larger than the model. This program runs in a temporary environment.
"""

import json
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import ml_dtypes  # noqa: F401  # gives numpy the type bfloat16
import numpy as np
from huggingface_hub import snapshot_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from numpy.typing import NDArray
from safetensors.numpy import load_file

FILES = ["config.json", "tokenizer.json", "chat_template.jinja", "model.safetensors"]

Tensor = NDArray[Any]


def _add_dimensions(writer: gguf.GGUFWriter, config: dict[str, Any]) -> None:
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["shared_intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_attention_scale(config["attention_multiplier"])
    writer.add_embedding_scale(config["embedding_multiplier"])
    writer.add_residual_scale(config["residual_multiplier"])
    writer.add_logit_scale(config["logits_scaling"])


def _add_tokenizer(writer: gguf.GGUFWriter, config: dict[str, Any], folder: Path) -> None:
    tokenizer = json.loads((folder / "tokenizer.json").read_bytes())
    texts = {number: text for text, number in tokenizer["model"]["vocab"].items()}
    types = [gguf.TokenType.NORMAL] * config["vocab_size"]
    for token in tokenizer["added_tokens"]:
        texts[token["id"]] = token["content"]
        types[token["id"]] = gguf.TokenType.CONTROL if token["special"] else gguf.TokenType.USER_DEFINED
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("dbrx")  # the server's name for this way of splitting text
    writer.add_token_list([texts[number] for number in range(config["vocab_size"])])
    writer.add_token_types(types)
    writer.add_token_merges([" ".join(pair) for pair in tokenizer["model"]["merges"]])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(value=False)
    writer.add_chat_template((folder / "chat_template.jinja").read_text(encoding="utf-8"))


def _interleaved(rows: Tensor, head_size: int) -> Tensor:
    """Make neighbours of the rows that rotate together. In the checkpoint, they are half a head apart."""
    half = head_size // 2
    firsts = (row for row in range(len(rows)) if row % head_size < half)
    return rows[[row for first in firsts for row in (first, first + half)]]


def _tensors(config: dict[str, Any], folder: Path) -> Iterator[tuple[str, Tensor]]:
    """Yield each tensor with its name in GGUF."""
    stored = load_file(folder / "model.safetensors")
    head_size = config["hidden_size"] // config["num_attention_heads"]
    yield "token_embd", stored["model.embed_tokens.weight"]
    yield "output_norm", stored["model.norm.weight"]
    for number in range(config["num_hidden_layers"]):
        layer = {name.split(".")[-2]: values for name, values in stored.items() if f".layers.{number}." in name}
        gate, up = np.split(layer["input_linear"], 2)
        yield f"blk.{number}.attn_norm", layer["input_layernorm"]
        yield f"blk.{number}.attn_q", _interleaved(layer["q_proj"], head_size)
        yield f"blk.{number}.attn_k", _interleaved(layer["k_proj"], head_size)
        yield f"blk.{number}.attn_v", layer["v_proj"]
        yield f"blk.{number}.attn_output", layer["o_proj"]
        yield f"blk.{number}.ffn_norm", layer["post_attention_layernorm"]
        yield f"blk.{number}.ffn_gate", gate
        yield f"blk.{number}.ffn_up", up
        yield f"blk.{number}.ffn_down", layer["output_linear"]


def _convert(folder: Path, target: Path) -> None:
    config = json.loads((folder / "config.json").read_bytes())
    writer = gguf.GGUFWriter(target, "granite")
    _add_dimensions(writer, config)
    _add_tokenizer(writer, config, folder)
    for name, values in _tensors(config, folder):
        # With four bits, a model this small writes nonsense.
        kind = gguf.GGMLQuantizationType.F32 if values.ndim == 1 else gguf.GGMLQuantizationType.Q8_0
        writer.add_tensor(f"{name}.weight", gguf.quantize(values.astype(np.float32), kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def main(name: str, target: Path, refusal: Path) -> int:
    """Download and convert the model, and return the exit status."""
    with tempfile.TemporaryDirectory(dir=target.parent) as downloads:
        try:
            folder = snapshot_download(name, allow_patterns=FILES, cache_dir=downloads, token=False)
        except (HfHubHTTPError, LocalEntryNotFoundError) as error:  # the latter if the hub can't be reached
            refusal.write_text(f"the hub has refused {name}: {' '.join(str(error).split())}")
            return 1
        _convert(Path(folder), target)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
