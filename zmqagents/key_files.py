"""Reads a key file. Each line is blank, a comment, or one key; any other refuses the file. No error quotes a line."""

from __future__ import annotations

from zmqagents._input import is_quoted, refuse_quotes
from zmqagents._secret_files import FileTooLargeError, credential_lines, explain, kind_of_non_secret, read_bytes
from zmqagents._secrets import may_be_secret, quoted
from zmqagents.errors import ConfigError
from zmqagents.keys import check_forwarder_key, check_key, has_several_keys, is_forwarder_key, key_file_path

MAX_BYTES = 4_096  # two keys and their comments; a larger file is the wrong one

_WRONG_FILE = "is not a file with one key, or with two on separate lines for key rotation"


def read_keys(path: str, setting: str, *, for_member: bool) -> list[str]:
    """Return the file's one or two keys, which may be forwarder keys unless they are ``for_member``.

    Raises ConfigError, which names ``setting``, the file and the line.
    """
    refuse_quotes(setting, path)
    label = f"{setting}={quoted(path)}"
    lines, problems = credential_lines(_read(path, label))
    if problems:
        number = min(problems)
        raise ConfigError(f"{label}, line {number}: {problems[number]}")
    if not lines:
        raise ConfigError(f"{label} {_WRONG_FILE}: it has no key. A line that starts with # is a comment")
    for number, line in lines.items():
        _check_line(line, f"{label}, line {number}", for_member=for_member)
    numbers, keys = list(lines), list(lines.values())
    if len(keys) > 2:
        raise ConfigError(f"{label} {_WRONG_FILE}: line {numbers[2]} has a third key")
    if is_forwarder_key(keys[0]) != is_forwarder_key(keys[-1]):
        raise ConfigError(
            f"{label}, lines {numbers[0]} and {numbers[1]}: one key is a forwarder key, and the other a cluster key."
            " Replace both with the output of `zmqagents keygen --forwarder`"
        )
    return keys


def _read(path: str, label: str) -> bytes:
    try:
        return read_bytes(key_file_path(path), MAX_BYTES)
    except FileTooLargeError as error:
        raise ConfigError(f"{label} {_WRONG_FILE}: {error}") from None
    except (OSError, ValueError) as error:
        hint = "; it takes the path of a file, not the key itself" if may_be_secret(path) else ""
        raise ConfigError(f"{label} can't be read: {explain(error)}{hint}") from None


def _check_line(line: str, label: str, *, for_member: bool) -> None:
    if len(line.split()) > 1:
        raise ConfigError(
            f"{label} has several words, so this is not a file with one key per line. A comment needs a line of its"
            " own, which starts with #"
        )
    if has_several_keys(line):
        raise ConfigError(f"{label} has two keys: put a line break between them")
    if is_quoted(line):
        raise ConfigError(f"{label} has a key in quotes: remove them")
    if kind := kind_of_non_secret(line):
        raise ConfigError(f"{label} is {kind}, not a key: delete it, or start it with #")
    if for_member:
        check_key(line, label)
    elif is_forwarder_key(line):
        check_forwarder_key(line, label)
    else:
        check_key(line, label, advice="Use the output of `zmqagents keygen --forwarder`")
