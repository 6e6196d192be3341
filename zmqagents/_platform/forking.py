"""Takes our sockets and file locks away from forked children.

A child that outlives its killed parent would otherwise hold its ports and locks, and keep its connections open, so that
peers don't notice the crash. Close-on-exec doesn't help: the workers of a process pool never call exec.

Descriptors are pointed at /dev/null instead of being closed. The inherited objects still know their numbers, and their
finalizers would close whatever the child has opened under those numbers since.
"""

from __future__ import annotations

import _socket
import os
import socket
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

Address = tuple[str, int]

_owners: WeakKeyDictionary[Any, Callable[[Any], Iterable[int]]] = WeakKeyDictionary()


def after_fork(callback: Callable[[], None]) -> None:
    """Run ``callback`` in every forked child, on systems that can fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=callback)


def close_in_children[T](owner: T, descriptors: Callable[[T], Iterable[int]]) -> None:
    """Close ``descriptors(owner)`` in every forked child.

    ``descriptors`` is called in the child, and must list only open ones. It must not refer to ``owner``, which is
    referenced weakly.
    """
    _owners[owner] = descriptors


def tcp_sockets(bound: Collection[Address], dialled: Collection[Address] = ()) -> list[int]:
    """Return the descriptors that listen at ``bound``, were accepted there, or are connected to ``dialled``.

    For libraries that don't reveal theirs. Call it only in a new child, where no other thread opens sockets.
    """
    try:
        names = os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd")  # noqa: PTH208
    except OSError:
        return []
    bound, dialled = {_unscoped(address) for address in bound}, {_unscoped(address) for address in dialled}
    timeout_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # with a timeout, wrapping the application's sockets would make them non-blocking
    try:
        return [descriptor for descriptor in map(int, names) if _matches(descriptor, bound, dialled)]
    finally:
        socket.setdefaulttimeout(timeout_s)


def _matches(descriptor: int, bound: Collection[Address], dialled: Collection[Address]) -> bool:
    with suppress(OSError):  # not a socket, or not connected
        borrowed = _socket.socket(fileno=descriptor)  # the plain class, which no library has patched
        try:
            if borrowed.type != socket.SOCK_STREAM or borrowed.family not in (socket.AF_INET, socket.AF_INET6):
                return False
            host, port = _unscoped(borrowed.getsockname())
            wildcard = "::" if borrowed.family == socket.AF_INET6 else "0.0.0.0"  # noqa: S104
            return (host, port) in bound or (wildcard, port) in bound or _unscoped(borrowed.getpeername()) in dialled
        finally:
            borrowed.detach()
    return False


def _unscoped(address: Address) -> Address:
    return address[0].partition("%")[0], address[1]


def _close_inherited() -> None:
    owners = list(_owners.items())
    _owners.clear()
    for owner, descriptors in owners:
        for descriptor in descriptors(owner):
            null = os.open(os.devnull, os.O_RDWR)
            os.dup2(null, descriptor, inheritable=False)
            os.close(null)


after_fork(_close_inherited)
