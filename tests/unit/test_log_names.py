"""Every log record of the package has a name, and the manual lists those of warnings and errors."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TREES = {path: ast.parse(path.read_text(encoding="utf-8")) for path in (ROOT / "zmqagents").rglob("*.py")}
NODES = [(path, node) for path, tree in TREES.items() for node in ast.walk(tree)]
PAGE = (ROOT / "docs/reference/log-records.md").read_text(encoding="utf-8")
LISTED = re.findall(r"^\| `(.+?)` \|", PAGE, flags=re.MULTILINE)
# Where each method of Log has the name and the text among its arguments.
METHODS = dict.fromkeys(["debug", "info", "warning", "error", "exception"], (0, 1)) | {
    "log": (1, 2),
    "warn_once": (0, 2),
}
# AutoGen's structured events, and a record on Uvicorn's logger.
FOREIGN = {"event_log.py", "connection.py", "_logging.py"}


def log_calls():
    """Yield the source line, the method, the name, the text and the further arguments of each call."""
    for path, node in NODES:
        is_method = isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in METHODS
        if is_method and path.name not in FOREIGN and re.search(r"log(ger)?$", ast.unparse(node.func.value)):
            name, text = METHODS[node.func.attr]
            line = f"{path.relative_to(ROOT)}:{node.lineno}"
            assert len(node.args) > text, f"{line} lacks a name"
            yield line, node.func.attr, node.args[name], node.args[text], node.args[text + 1 :]


def test_names_are_lowercase_words_with_hyphens():
    names = {line: name.value for line, _, name, _, _ in log_calls() if isinstance(name, ast.Constant)}
    assert len(names) > 200
    assert {line: name for line, name in names.items() if not re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)+", name)} == {}


def test_each_text_gets_as_many_arguments_as_it_needs():
    for line, _, _, text, arguments in log_calls():
        assert not isinstance(text, ast.JoinedStr), f"{line}: pass arguments, so that log tools can group the records"
        if isinstance(text, ast.Constant) and not any(isinstance(one, ast.Starred) for one in arguments):
            assert text.value.replace("%%", "").count("%") == len(arguments), line


def test_each_warning_and_error_is_in_the_manual():
    serious = [name for _, method, name, _, _ in log_calls() if method not in ("debug", "info")]
    assert {name.value for name in serious if isinstance(name, ast.Constant)} - set(LISTED) == set()


def test_each_name_in_the_manual_is_listed_once_and_is_in_the_code():
    literals = {node.value for _, node in NODES if isinstance(node, ast.Constant)}
    assert len(set(LISTED)) == len(LISTED)
    assert set(LISTED) - literals == set()
