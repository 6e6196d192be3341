"""Gives the Python 3.14 under Wine the built-in names of 3.15 that the package mentions. No test there uses them."""

import builtins

vars(builtins).setdefault("frozendict", type("frozendict", (), {}))
