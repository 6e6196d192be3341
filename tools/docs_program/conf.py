"""Sphinx configuration."""

from importlib.util import find_spec

from sphinx.application import Sphinx
from sphinx.highlighting import lexer_classes

from zmqagents import __version__

project = "zmqagents"
release = __version__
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
autodoc_mock_imports = [] if find_spec("agent_framework") else ["agent_framework"]  # it needs Python 3.11
maximum_signature_line_length = 90

html_theme = "furo"
html_title = f"{project} {release}"
html_copy_source = False
html_show_copyright = False
html_static_path = ["static"]
html_css_files = ["code.css", "tables.css"]


def _replace_factories(*event: object) -> tuple[str, object] | None:
    """Replace ``<factory>`` in a signature with an ellipsis.

    Sphinx can't parse a signature with ``<factory>``, which is how dataclasses show a computed default.
    """
    *_, signature, returns = event
    return (signature.replace("<factory>", "..."), returns) if isinstance(signature, str) else None


def setup(app: Sphinx) -> None:
    """Register the hooks with Sphinx."""
    app.connect("autodoc-process-signature", _replace_factories)
    app.add_lexer("mermaid", lexer_classes["none"])  # as text, since drawing it takes a script from another site
