"""The program behind tools/docs: it builds the Markdown pages and the docstrings into a site, with Sphinx."""
