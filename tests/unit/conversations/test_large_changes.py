"""Changes of large values are stored as differences, and a replay restores them exactly."""

import copy
import json
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmqagents import SerializationError
from zmqagents.conversations.history.message_log import MessageLog
from zmqagents.conversations.replay import deps
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.ledger import Ledger
from zmqagents.conversations.replay.notes import TurnNotes
from zmqagents.conversations.replay.recording import Recording, StepArguments
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.conversations.turn import TurnToken


def page(number):
    return Random(number).randbytes(3_000).hex() + '"é\\😀'


@dataclass
class Folder:
    notes: list[str]


@dataclass
class Deps:
    notes: list[Any] = field(default_factory=lambda: [1, *map(page, range(4))])
    files: dict[str, str] = field(default_factory=lambda: {str(number): page(number) for number in range(4)})
    seen: set[str] = field(default_factory=lambda: set(map(page, range(4))))
    text: str = "".join(map(page, range(4)))
    folder: Folder = field(default_factory=lambda: Folder(list(map(page, range(4)))))


def retype(data, number):
    data.notes[0] = (1, 1.0, True)[number % 3]
    data.notes.append(page(number))


EDITS = {
    "append": lambda data, number: data.notes.append(page(number)),
    "trim": lambda data, number: data.notes.__setitem__(slice(1, None), [*data.notes[2:], page(number)]),
    "assign": lambda data, number: setattr(data, "notes", [*data.notes, page(number)]),
    "retype": retype,
    "write": lambda data, number: data.files.update({str(number % 6): page(number)}),
    "see": lambda data, number: data.seen.add(page(number)),
    "extend": lambda data, number: setattr(data, "text", data.text + page(number)),
    "replace": lambda data, number: setattr(
        data, "folder", replace(data.folder, notes=[*data.folder.notes, page(number)])
    ),
    "read": lambda data, number: None,
}
FIELDS = list(Deps.__dataclass_fields__)


def new_recording():
    return Recording(None, TurnNotes(), Ledger(None, None), TurnToken(), MessageLog(ToolErrors()))


def changes_by(watcher, tool, *arguments):
    watcher.begin()
    tool(*arguments)
    changes = json.loads(json.dumps(watcher.take_changes()))
    watcher.end()
    return changes


def recorded(data, edits, **options):
    watcher = DepsWatcher({"deps": data}, recording=new_recording(), **options)
    return [changes_by(watcher, EDITS[name], data, number) for number, name in enumerate(edits, 10)]


def replayed(records, data, **options):
    watcher = DepsWatcher({"deps": data}, **options)
    for changes in records:
        watcher.apply(changes)
    return data


@settings(max_examples=25)
@given(
    st.lists(st.sampled_from(list(EDITS)), max_size=12), st.sampled_from([{}, {"is_own": True}, {"persisted": FIELDS}])
)
def test_replay_restores_any_sequence_of_edits(edits, options):
    data = Deps()
    restored = replayed(recorded(data, edits, **options), Deps(), **options)
    assert (restored, repr(restored.notes), list(restored.files)) == (data, repr(data.notes), list(data.files))


@pytest.mark.parametrize("options", [{}, {"persisted": FIELDS}])
@pytest.mark.parametrize("edit", EDITS)
def test_later_edit_costs_about_what_it_adds(edit, options):
    if edit == "see":  # a persisted set is also stored in the order of its hashes, which varies between processes
        options = {"is_own": bool(options)}
    *_, last = recorded(Deps(), [edit] * 8, **options)
    assert len(json.dumps(last)) < 2 * len(page(0)) * (2 if "persisted" in options else 1)


def test_persisted_field_is_restored_although_the_retry_begins_with_another_value():
    data = Deps()
    records = recorded(data, ["append"] * 3, persisted=FIELDS)
    assert replayed(records, Deps(notes=[]), persisted=FIELDS) == data
    with pytest.raises(SerializationError, match="'notes' can't be restored"):
        replayed(records[1:], Deps(), persisted=FIELDS)


def test_difference_is_never_applied_to_another_value(caplog):
    other = Deps(notes=list(map(page, range(5))))
    assert replayed(recorded(Deps(), ["append"] * 2), copy.deepcopy(other)) == other
    assert "deps.notes is not made again" in caplog.text


@pytest.mark.parametrize("ending", ["declined", "error result"])
async def test_tool_that_may_run_again_is_not_the_base_of_the_next(ending):
    data, recording = Deps(), new_recording()
    watcher = DepsWatcher({"deps": data}, persisted=FIELDS, recording=recording)

    async def tool():
        if ending == "declined":
            recording.scope().decline(None)
        return changes_by(watcher, EDITS["append"], data, 10)

    def is_failure(_):
        return ending == "error result"

    await recording.step(StepArguments("tool", tool, list, list, None, None, True, is_failure, True))
    following = changes_by(watcher, EDITS["append"], data, 11)
    assert replayed([following], Deps(), persisted=FIELDS) == data


def test_keys_that_move_in_a_value_that_tools_had_left_alone_are_found():
    seen = dict.fromkeys("abc")
    watcher = DepsWatcher({"deps": {"seen": seen}})
    assert not any(changes_by(watcher, list) for _ in range(5))
    changes = changes_by(watcher, lambda: seen.update(a=seen.pop("a")))
    assert list(replayed([changes], {"seen": dict.fromkeys("abc")})["seen"]) == ["b", "c", "a"]


def test_change_that_no_record_would_restore_does_not_count_as_lost_with_a_result():
    data, recording = {}, new_recording()
    changes_by(DepsWatcher({"deps": data}, recording=recording), data.update, {"client": object()})
    assert not recording.scope().has_changes


def test_value_that_tools_leave_alone_is_not_packed_again_and_its_later_change_is_found(monkeypatch):
    data, packed, pack = {"rows": [{"price": number} for number in range(50)]}, [], deps.Packed
    monkeypatch.setattr(deps, "Packed", lambda value, **options: packed.append(value) or pack(value, **options))
    watcher = DepsWatcher({"deps": data})
    assert not any(changes_by(watcher, list) for _ in range(20))
    assert sum(value is data["rows"] for value in packed) == 4
    changes = changes_by(watcher, data["rows"][7].update, {"price": 0})
    assert replayed([changes], {"rows": [{"price": number} for number in range(50)]}) == data
