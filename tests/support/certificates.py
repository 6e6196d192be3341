"""TLS certificates for servers on loopback."""

import subprocess

from tests.support.requirements import require_tool


def self_signed(folder):
    """Creates a certificate for 127.0.0.1 in the folder. Returns its path and that of its key."""
    cert, key = folder / "cert.pem", folder / "key.pem"
    options = "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1"
    command = [require_tool("openssl"), *options.split(), "-keyout", key, "-out", cert]
    subprocess.run(command, check=True, capture_output=True)
    return cert, key
