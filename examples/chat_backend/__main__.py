"""Starts the workers, the web server and, unless a real model is set, a scripted one. Ctrl-C stops them."""

import argparse
import os
import signal
import socket
import subprocess
import sys
import time


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.chat_backend", description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="of the web server (default: 8000)")
    parser.add_argument("--workers", type=int, default=3, help="worker processes (default: 3)")
    arguments = parser.parse_args()
    commands = [
        f"zmqagents run examples.chat_backend.agents:setup --workers {arguments.workers}",
        f"uvicorn examples.chat_backend.web:app --port {arguments.port} --no-access-log",
    ]
    os.environ.setdefault("ZMQAGENTS_CLUSTER", "chat-backend")
    os.environ.setdefault("CHAT_NO_LOGIN", "1")
    if not (os.environ.get("OPENAI_MODEL") or os.environ.get("OPENAI_BASE_URL")):
        port = free_port()
        os.environ.update(OPENAI_BASE_URL=f"http://127.0.0.1:{port}/v1", OPENAI_API_KEY="none", OPENAI_MODEL="scripted")
        commands.append(f"uvicorn examples.chat_backend.provider:app --port {port} --lifespan off --log-level warning")
    for name in ("SIGTERM", "SIGHUP"):
        if hasattr(signal, name):
            signal.signal(getattr(signal, name), signal.default_int_handler)
    processes = [subprocess.Popen([sys.executable, "-m", *command.split()]) for command in commands]
    try:
        while all(process.poll() is None for process in processes):
            time.sleep(0.2)
    except KeyboardInterrupt:
        return 0
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()
    return 1  # one of them has ended, and has said why


if __name__ == "__main__":
    sys.exit(main())
