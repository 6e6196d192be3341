"""Describes messages, in order to compare them more strictly than ``==`` does."""

from dataclasses import is_dataclass

from pydantic import BaseModel


def described(item):
    """Return all that a receiver can tell of a value, which is more than ``==`` compares."""
    if isinstance(item, BaseModel):
        fields = {name: getattr(item, name) for name in type(item).model_fields}
        inside = [described(fields), described(item.model_extra), sorted(item.model_fields_set)]
    elif is_dataclass(item):
        inside = described(vars(item))
    elif isinstance(item, dict):
        inside = described(list(item.items()))
    elif isinstance(item, (list, tuple)):
        inside = list(map(described, item))
    else:
        inside = repr(item)
    return [type(item).__name__, inside]
