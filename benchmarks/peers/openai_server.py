"""A scripted server of OpenAI's chat completions. It calls the tool ``look_up``, and then streams its result."""

from __future__ import annotations

import json
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from .base import LOCALHOST, Address, Side

TOKEN_INTERVAL_S = 0.002  # so that the client gets each token by itself, as from a real model


def _events(messages: list[dict[str, Any]]) -> list[bytes]:
    """Return the server-sent events that answer a prompt."""
    deltas: list[dict[str, Any]]
    if messages[-1]["role"] == "user":
        call = {"index": 0, "id": uuid.uuid4().hex, "function": {"name": "look_up", "arguments": "{}"}}
        deltas = [{"tool_calls": [call]}]
    else:
        deltas = [{"content": f"{word} "} for word in messages[-1]["content"].split()]
    chunks: list[dict[str, Any]] = [
        {"choices": [{"index": 0, "delta": {"role": "assistant", **one}}]} for one in deltas
    ]
    usage = {"prompt_tokens": len(messages), "completion_tokens": len(deltas)}
    chunks.append({"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}], "usage": usage})
    texts = [json.dumps({"id": "completion", "model": "scripted", **chunk}) for chunk in chunks]
    return [f"data: {text}\n\n".encode() for text in [*texts, "[DONE]"]]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # which keeps connections open
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        events = _events(request["messages"])
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Content-Length", str(sum(map(len, events))))
        self.end_headers()
        for event in events:
            time.sleep(TOKEN_INTERVAL_S)
            self.wfile.write(event)


class OpenAiServer(Side):
    """The provider's process."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._server = ThreadingHTTPServer((LOCALHOST, 0), _Handler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return {**address, "provider": f"http://{LOCALHOST}:{self._server.server_port}"}

    async def stop(self) -> None:
        """See Side."""
        self._server.shutdown()
        self._server.server_close()
