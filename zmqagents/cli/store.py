"""The store that a command uses, from its options and the environment."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from zmqagents.admin.inspection import NoStoreError
from zmqagents.cli.join_options import lender_options
from zmqagents.cli.session import CommandError
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig, make_config
from zmqagents.errors import ConfigError
from zmqagents.folder import folder_of
from zmqagents.runtime.api.administration import refusal_for_commands
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.state import default_url, describe_store, file_of, open_store
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.urls import CLUSTER, DefaultUrl, is_borrowed


class MissingStoreError(CommandError, NoStoreError):
    """The SQLite file does not exist, or is the default store of another folder."""


@dataclass(frozen=True, slots=True)
class StoreTarget:
    """The options ``--state`` and ``--cluster``."""

    state: str | None
    cluster: str | None
    target: Target | None = None
    """The other options of a command that also joins the cluster."""

    def url(self) -> str:
        """Return the store's URL. Raises ConfigError."""
        if self.state:
            return self.state
        config = self._config()
        if config.state:
            return str(config.state)
        try:
            return default_url(config.cluster)
        except (OSError, RuntimeError) as error:
            raise ConfigError(f"this user has no directory for states ({error}): name a store with --state") from None

    @asynccontextmanager
    async def opened(self, *, new: bool = False, read_only: bool = False) -> AsyncIterator[tuple[GroupCommit, str]]:
        """Yield the store, and its name without credentials. Only with ``new`` is a file or table created.

        Raises ConfigError, or MissingStoreError.
        """
        url = self.url()
        store = self._borrowed() if is_borrowed(url) else open_store(url)
        if store.engine is not None:
            store.engine.is_read_only = read_only
            store.engine.may_create = new
        file = file_of(url)
        if file is not None and not new and not file.exists():
            raise MissingStoreError(
                f"{file} does not exist: no state has been persisted there; --state names another store"
            )
        try:
            if isinstance(url, DefaultUrl):
                await self._require_own_folder(store)
            yield store, describe_store(url)
        finally:
            await store.close()

    def _borrowed(self) -> GroupCommit:
        seeds, key_file = lender_options.get()
        target = self.target or Target(cluster=self.cluster, seeds=seeds, key_file=key_file)
        settings = target.guest_settings()
        settings["state"] = CLUSTER
        return internals_of(ZmqAgentRuntime(**settings)).store

    def _config(self) -> RuntimeConfig:
        return make_config({} if self.cluster is None else {"cluster": self.cluster})

    async def _require_own_folder(self, store: GroupCommit) -> None:
        folder = folder_of(self._config())
        if folder is not None and (refusal := await refusal_for_commands(store, folder)):
            raise MissingStoreError(refusal)
