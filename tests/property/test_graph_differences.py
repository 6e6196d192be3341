"""An edited value of a graph is stored as its difference from the earlier one, and comes back byte for byte."""

import json
from base64 import b64encode
from random import Random

import msgpack
import pytest

from zmqagents.conversations.replay.recording import MIN_SAVED_BYTES
from zmqagents.langgraph.blobs import Blob
from zmqagents.langgraph_log.writes import GraphWrites


def text(random, size):
    return b64encode(random.randbytes(size))[:size]


CONTENTS = {
    "random": Random.randbytes,
    "one byte": lambda _, size: b"x" * size,
    "few words": lambda random, size: b"".join(random.choices([b"a" * 300, b"ab" * 200, b"\0"], k=size // 200)),
    "records": lambda random, size: b"".join(bytes(range(256)) * 2 + text(random, 9) for _ in range(size // 500)),
}


def edited(random, content, make):
    for _ in range(random.randrange(8)):
        start = random.choice([0, len(content), random.randint(0, len(content))])
        stop = start + random.choice([0, 1, 255, 256, 257, 9_000])
        moved = content[random.randint(0, len(content)) :][:5_000]
        content = content[:start] + random.choice([b"", b"!", moved, make(random, 3_000)]) + content[stop:]
    return content


def as_json(stored):
    return json.loads(json.dumps(stored))


@pytest.mark.parametrize("kind", CONTENTS)
def test_edited_value_is_restored_from_its_difference(kind):
    for seed in range(40):
        random, make = Random(seed), CONTENTS[kind]
        file = Blob.of_file(text(random, 2_000).decode())
        first = Blob(
            "bytes", make(random, 40_000) + file.whole_content() + make(random, 20_000), "first", is_fixed=True
        )
        second = Blob("bytes", edited(random, first.content, make), "second", is_fixed=True)
        value = Blob("bytes", edited(random, random.choice([first, second]).content, make))
        known = {blob.key: blob for blob in (file, first, second)}

        restored = Blob.restored(as_json(value.stored(known.values(), with_ranges=True)), known)

        assert restored.content == value.content, seed


@pytest.mark.parametrize("edits", [1, 5, 200])
@pytest.mark.parametrize("trimmed", [0, 300_000])
@pytest.mark.parametrize("kind", ["random", "records"])
def test_difference_grows_with_the_edits_however_far_apart(kind, trimmed, edits):
    random = Random(edits)
    earlier = Blob("bytes", CONTENTS[kind](random, 1_000_000), "earlier", is_fixed=True)
    content = bytearray(earlier.content[trimmed:])
    for _ in range(edits):
        start = random.randrange(len(content))
        content[start : start + 10] = text(random, 20)

    assert len(json.dumps(Blob("bytes", bytes(content)).stored([earlier], with_ranges=True))) < 500 + 300 * edits


def test_small_saving_is_not_stored_as_a_difference():
    random = Random(0)
    earlier = Blob("bytes", text(random, MIN_SAVED_BYTES), "earlier", is_fixed=True)
    value = Blob("bytes", earlier.content[1_000:] + text(random, 50_000))

    assert value.stored([earlier], with_ranges=True) == value.stored()


def notes_of(documents, known):
    """The notes of a node that writes each of these values in turn."""
    for number, document in enumerate(documents):
        blob = Blob("msgpack", msgpack.packb(document), f"t{number} 0", is_fixed=True)
        write = {"task": f"t{number}", "index": 0, "channel": "page", "value": blob.stored(known, with_ranges=True)}
        entry = {"place": ["", ""], "task": f"edit {number}", "record": {"writes": [write]}}
        yield json.dumps({"entry": entry, "revision": 0}).encode()
        known = [blob]


def test_timeline_shows_the_writes_of_a_chain_longer_than_the_recursion_limit():
    random = Random(0)
    pages = [text(random, 20_000).decode()]
    for number in range(1_200):
        start = random.randrange(20) * 1_000
        pages.append(f"{pages[-1][:start]}{number:04}{pages[-1][start + 4 :]}")
    writes = GraphWrites(notes_of(pages, []))

    for number in [1_200, *range(0, 1_200, 7)]:
        assert json.loads(writes.of(f"edit {number} @0")[2]) == {"page": pages[number]}


def test_timeline_shows_the_edits_of_an_earlier_turns_value():
    page = text(Random(0), 20_000).decode()
    pages = [page[:-9], page[:-99]]
    writes = GraphWrites(notes_of(pages, [Blob("msgpack", msgpack.packb(page), "earlier page")]))

    assert [json.loads(writes.of(f"edit {number} @0")[2])["page"] for number in (0, 1)] == pages
