"""Sphinx configuration."""

from base64 import b64encode
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.highlighting import lexer_classes

import zmqagents

_HERE = Path(__file__).parent
_VENDOR = Path(zmqagents.__file__).parent / "dashboard/static/vendor"

project = "zmqagents"
release = zmqagents.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]  # napoleon: Args, Returns and Raises

myst_heading_anchors = 4  # the anchors that GitHub generates
highlight_language = "text"
smartquotes = False  # they would turn --option into a dash
toc_object_entries_show_parents = "hide"

add_module_names = False
autoclass_content = "both"
autodoc_default_options = {"undoc-members": True, "show-inheritance": True}
autodoc_inherit_docstrings = False
autodoc_member_order = "bysource"
maximum_signature_line_length = 90

html_theme = "furo"
html_title = f"{project} {release}"
html_copy_source = False
html_show_copyright = False
html_static_path = ["static", str(_VENDOR / "dagre.LICENSE"), str(_VENDOR / "dagre.esm.js.LEGAL.txt")]
html_css_files = ["code.css", "diagrams.css", "tables.css"]


def _replace_factories(*event: object) -> tuple[str, object] | None:
    """Replace ``<factory>`` in a signature with an ellipsis.

    Sphinx can't parse a signature with ``<factory>``, which is how dataclasses show a computed default.
    """
    *_, signature, returns = event
    return (signature.replace("<factory>", "..."), returns) if isinstance(signature, str) else None


def _draw_diagrams(app: Sphinx, _name: str, _template: str, context: dict[str, str], _tree: object) -> None:
    """Add diagrams.js and the dashboard's dagre to a page that has a Mermaid block.

    Both are inlined, since a page that is opened as a file can't import another file.
    """
    if "highlight-mermaid" in context.get("body", ""):
        dagre = b64encode((_VENDOR / "dagre.esm.js").read_bytes()).decode()
        script = (_HERE / "diagrams.js").read_text(encoding="utf-8")
        app.add_js_file(None, type="module", body=f'import dagre from "data:text/javascript;base64,{dagre}";\n{script}')


def setup(app: Sphinx) -> None:
    """Register the hooks with Sphinx."""
    app.connect("autodoc-process-signature", _replace_factories)
    app.connect("html-page-context", _draw_diagrams)
    app.add_lexer("mermaid", lexer_classes["none"])  # text, until diagrams.js replaces it
