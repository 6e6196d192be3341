"""A program that imports the modules named by its arguments, and then forks a program for each request.

Its standard input is a socket to the test's process; see ``forks.py``. It ends when that is closed. It imports nothing
of ``tests``, because a forked program may belong to an earlier release.
"""

import atexit
import ctypes
import gc
import importlib
import io
import json
import os
import runpy
import site
import socket
import sys
import tempfile
import threading
import time
import types
from pathlib import Path

MAX_REQUEST_BYTES = 1 << 20


def is_shadowed(folders):
    """Whether a new interpreter would take a module from these folders that this one has loaded from elsewhere."""
    first = {entry.stem: entry for folder in reversed(folders) for entry in Path(folder).glob("*")}
    for name, entry in first.items():
        loaded = getattr(sys.modules.get(name), "__file__", None)
        is_module = entry.suffix == ".py" or (entry / "__init__.py").exists()
        if loaded and is_module and not Path(loaded).resolve().is_relative_to(entry.resolve()):
            return True
    return False


def serve():
    """Answer each request with a process id, or with 0 to refuse. Only a forked program returns, with its request."""
    with socket.socket(fileno=os.dup(0)) as channel:
        while True:
            data, streams, _, _ = socket.recv_fds(channel, MAX_REQUEST_BYTES, 3)
            if not data:
                os._exit(0)
            request = json.loads(data)
            if is_shadowed(request["path"]):
                channel.send(b"0")
            elif (pid := fork_orphan()) == 0:
                return request, streams
            else:
                channel.send(b"%d" % pid)
            for stream in streams:
                os.close(stream)


def fork_orphan():
    """As ``os.fork``, but the test's process adopts the child."""
    reading, writing = os.pipe()
    try:
        if (middle := os.fork()) != 0:
            if os.waitpid(middle, 0)[1] != 0:
                raise ChildProcessError("could not fork")
            return int(os.read(reading, 32))
        if (pid := os.fork()) != 0:
            os.write(writing, b"%d" % pid)
            os._exit(0)
        return 0
    finally:
        os.close(reading)
        os.close(writing)


def take_on(request, streams):
    """Give this process what a new interpreter would have got from its parent."""
    own_entries = 1 if "PYTHONPATH" in os.environ else 0
    sys.path[:own_entries] = request["path"]
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    tempfile.tempdir = None
    importlib.invalidate_caches()
    for number, (name, stream) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(stream, number)
        os.close(stream)
        old = getattr(sys, name)
        is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
        buffering = 0 if number and is_unbuffered else -1
        file = os.fdopen(number, "wb" if number else "rb", buffering, closefd=False)
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", name == "stderr", is_unbuffered)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    if request["network"]:
        with Path("/run/netns", request["network"]).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), "setns")
    site.execsitecustomize()  # PYTHONPATH may have one


def run(first, *rest):
    """Do what ``python`` does with these arguments."""
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    sys.orig_argv = [sys.executable, first, *rest]
    if first == "-m":
        sys.argv[:] = [first, *rest[1:]]
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv[:] = [first, *rest[1:]]
        exec(rest[0], vars(main))
    else:
        sys.argv[:] = [first, *rest]
        main.__file__ = str(Path(first).absolute())
        exec(compile(Path(first).read_bytes(), main.__file__, "exec"), vars(main))


def exit_quickly(status):
    """End as the interpreter does, except that freeing the modules would copy all the server's memory."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


if __name__ == "__main__":
    del sys.path[0]  # this folder
    gc.disable()
    for module in sys.argv[1:]:
        importlib.import_module(module)
    gc.freeze()
    gc.set_threshold(5_000)  # as in conftest.py; it speeds up the import of a framework
    gc.enable()
    own_request, own_streams = serve()
    take_on(own_request, own_streams)
    try:
        run(*own_request["arguments"])
    except SystemExit as ended:
        if isinstance(ended.code, int):
            exit_quickly(ended.code)
        raise
    exit_quickly(0)
