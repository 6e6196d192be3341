"""Overrides methods of the application's objects without changing those.

*Rejected:* a copy of a model, whose connections the SDK would then fail to close, and a plain wrapper, which lacks the
class and the private methods that shape a request.
"""

from __future__ import annotations

from typing import Any, cast


class _Proxy:
    """Passes for another object, also in ``isinstance``, and shares all attributes but its own with it."""

    __class__ = property(lambda self: self._proxied.__class__)
    _is_copy = False

    def __copy__(self) -> _Proxy:
        """Return a proxy that keeps assignments to itself. Instrumentation patches a copy of a model for each call."""
        copied = _Proxy()
        vars(copied).update(vars(self), _is_copy=True)
        return copied

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_proxied"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self if self._is_copy or name in vars(self) else self._proxied, name, value)


def overriding[T](original: T, **methods: Any) -> T:
    """Return a proxy that has these methods in place of the original's."""
    proxy = _Proxy()
    vars(proxy).update(methods, _proxied=original)
    return cast("T", proxy)


def is_proxy(value: object) -> bool:
    """Return whether ``overriding`` has returned this object."""
    return type(value) is _Proxy
