"""``zmqagents gateway``: runs a gateway until a signal ends it."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import typer

from zmqagents._extras import importing_extra
from zmqagents._platform.signals import EXIT_SIGNALS, signals_handled
from zmqagents.cli.output import print_note
from zmqagents.cli.session import FAILED, USAGE_ERROR
from zmqagents.cli.target import Target
from zmqagents.errors import ConfigError


def serve(target: Target, *, verbose: bool, **settings: Any) -> None:
    """Run a gateway until SIGINT or SIGTERM. Raises typer.Exit if it can't."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("zmqagents.gateway").setLevel(logging.INFO)
    if verbose:
        logging.getLogger("zmqagents").setLevel(logging.INFO)
    try:
        asyncio.run(_serve(target, settings))
    except (ConfigError, ImportError) as error:
        print_note(str(error))
        raise typer.Exit(USAGE_ERROR if isinstance(error, ConfigError) else FAILED) from None


async def _serve(target: Target, settings: dict[str, Any]) -> None:
    with importing_extra("grpc"):
        from zmqagents.gateway.gateway import Gateway  # noqa: PLC0415 - the extra may be missing
        from zmqagents.gateway.settings import GatewaySettings  # noqa: PLC0415

    gateway = Gateway(GatewaySettings(**settings), target.guest_settings())
    stop_requested = asyncio.Event()
    with signals_handled(EXIT_SIGNALS, lambda _: stop_requested.set()):
        address = await gateway.start()
        print_note(f"gRPC workers can connect to {address}; Ctrl-C stops the gateway")
        await stop_requested.wait()
    print_note("stopping: calls in progress have a few seconds to finish")
    await gateway.stop()
