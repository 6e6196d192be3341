"""``doctor`` warns of a psycopg whose reads can hang, but only where it uses TLS."""

import shutil

import psycopg
import pytest

from tests.support import commands
from tests.support.certificates import self_signed
from tests.support.clusters import endpoint_of
from tests.support.databases import PostgresqlServer, running
from tests.support.ports import free_port

pytestmark = [pytest.mark.integration, pytest.mark.slow]


class TlsServer(PostgresqlServer):
    """Also listens on loopback, where a client may choose TLS."""

    def __init__(self):
        super().__init__()
        self.port = free_port()
        self._url += f"&port={self.port}"
        self._files = self_signed(self.folder)
        for path in self._files:
            shutil.chown(path, self.folder.stat().st_uid)

    def command(self):
        cert, key = self._files
        settings = ["listen_addresses=127.0.0.1", "ssl=on", f"ssl_cert_file={cert}", f"ssl_key_file={key}"]
        return [*super().command(), "-p", str(self.port), *(f"--{setting}" for setting in settings)]


async def test_doctor_names_only_the_workers_with_an_old_driver_and_tls(cluster, monkeypatch):
    workers = {
        "affected": ("3.3.4", 180_000, "require"),
        "plain": ("3.3.4", 180_000, "disable"),
        "new-psycopg": ("3.3.11", 180_006, "require"),
        "new-libpq": ("3.2.1", 180_006, "require"),
    }
    with running(TlsServer()) as server:
        for name, (version, libpq, mode) in workers.items():
            monkeypatch.setattr(psycopg, "__version__", version)
            monkeypatch.setattr(psycopg.pq, "version", lambda libpq=libpq: libpq)
            url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres?sslmode={mode}"
            seed = endpoint_of(await cluster.host(state=url, instance_id=name))
        doctor = await commands.run("doctor", "--cluster", cluster.name, "--discovery", "none", "--seed", seed)
        await cluster.close()
    assert "warn  store driver: psycopg before 3.3.5 connects over TLS in affected;" in doctor.stdout
