"""The command line of the net lab."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from types import FrameType
from typing import NoReturn

from tools.netlab_program.lab import PREFIX, Lab, label_of, labs, remove
from tools.netlab_program.shell import NetlabError
from tools.netlab_program.topologies import MAX_HOSTS, NAMES, Topology, flat, named

STATUS_INTERRUPTED = 130
EXAMPLES = """topologies:
{topologies}

examples:
  tools/netlab up nat                                    create it, and list its hosts with their addresses
  tools/netlab exec nat out1 python worker.py            run a command on one of its hosts
  tools/netlab exec nat left1 bash                       or look around there
  tools/netlab cut flat a b                              drop packets from a to b, but not from b to a
  tools/netlab cut flat b a                              now nothing passes
  tools/netlab heal flat a b                             undo the first
  tools/netlab degrade flat a --round-trip-ms 420        delay the packets of a host, or of a router's uplink
  tools/netlab degrade flat a --loss-percent 5           instead, lose that many in each direction
  tools/netlab degrade flat a                            make the cable good again
  tools/netlab pause flat a 2                            hold its packets for 2 s; with --drop, lose them
  tools/netlab list                                      the existing labs, including those of tests
  tools/netlab down nat                                  stop what runs in it, and remove it
  tools/netlab down --all                                remove all of them
  tools/netlab run flat --hosts 5 -- ./try.sh            up, the command, and down again, however it ends; the
                                                         command finds the topology's name in $NETLAB

Needs root, iproute2 and nftables. This machine's own network is not touched: everything is in network
namespaces whose names begin with {prefix}.

exit status: 0, 1 if something could not be done, 2 for wrong arguments, 130 after Ctrl-C; of exec and run, that of the
command
"""


def make_parser() -> argparse.ArgumentParser:
    """The command line."""
    topologies = "\n".join(f"  {name:<9}{named(name).about}" for name in NAMES)
    parser = argparse.ArgumentParser(
        prog="tools/netlab",
        description="Makes networks of hosts on this machine, to run processes on and to cut the cables of.",
        epilog=EXAMPLES.format(topologies=topologies, prefix=PREFIX),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name, about in (("up", "make a lab"), ("run", "make a lab, run a command, and remove the lab")):
        command = commands.add_parser(name, help=about)
        command.add_argument("topology", choices=NAMES)
        command.add_argument("--hosts", type=_count, default=3, help="hosts of flat (default: 3)")
        if name == "run":
            command.add_argument("argv", nargs=argparse.REMAINDER, metavar="-- CMD", help="what to run")
    command = commands.add_parser("exec", help="run a command on a host")
    command.add_argument("topology", choices=NAMES)
    command.add_argument("host")
    command.add_argument("argv", nargs=argparse.REMAINDER, metavar="CMD", help="what to run")
    for name, about in (("cut", "let nothing of one host arrive at another"), ("heal", "the end of cut")):
        command = commands.add_parser(name, help=about)
        command.add_argument("topology", choices=NAMES)
        command.add_argument("sender")
        command.add_argument("receiver")
    command = commands.add_parser("degrade", help="set the delay and loss of a host's cable or a router's uplink")
    command.add_argument("topology", choices=NAMES)
    command.add_argument("host")
    command.add_argument("--round-trip-ms", type=float, default=0.0, metavar="MS", help="half each way (default: 0)")
    command.add_argument("--loss-percent", type=float, default=0.0, metavar="P", help="each way (default: 0)")
    command.add_argument("--seed", type=int, default=0, help="decides which packets are lost (default: 0)")
    command = commands.add_parser("pause", help="start a pause of a host's cable or a router's uplink")
    command.add_argument("topology", choices=NAMES)
    command.add_argument("host")
    command.add_argument("seconds", type=float)
    command.add_argument("--drop", action="store_true", help="lose the packets, instead of delivering them afterwards")
    command = commands.add_parser("down", help="end what runs in a lab, and remove it")
    which = command.add_mutually_exclusive_group(required=True)
    which.add_argument("topology", choices=NAMES, nargs="?")
    which.add_argument("--all", action="store_true", help="all labs, including those left by killed tests")
    commands.add_parser("list", help="list the existing labs")
    return parser


def _count(text: str) -> int:
    count = int(text)
    if not 1 <= count <= MAX_HOSTS:
        raise argparse.ArgumentTypeError(f"write a number from 1 to {MAX_HOSTS}")
    return count


def _command(parser: argparse.ArgumentParser, argv: list[str]) -> list[str]:
    command = argv[1:] if argv[:1] == ["--"] else argv
    if not command:
        parser.error("no command to run: write it at the end")
    return command


def describe(topology: Topology) -> str:
    """Its hosts, a line for each."""
    lines = []
    for node in topology.nodes:
        addresses = ", ".join(address.partition("/")[0] for port in node.ports for address in port.addresses)
        lines.append(f"  {node.name:<13}{addresses}{'  (NAT router)' if node.hides is not None else ''}")
    lines += [f"  nothing of {sender} arrives at {receiver}" for sender, receiver in topology.cuts]
    return "\n".join(lines)


def standing(name: str) -> Lab:
    """The existing lab of that topology. Raises NetlabError if there is none."""
    topology = named(name)
    hosts = labs().get(label_of(topology))
    if hosts is None:
        raise NetlabError(f"there is no lab {name}: make it with tools/netlab up {name}")
    if name == "flat":
        topology = flat([host for host in named(name, MAX_HOSTS).names if host in hosts])
    return Lab(label_of(topology), topology)


def up(topology: Topology) -> Lab:
    """Create the lab. Raises NetlabError if it exists."""
    label = label_of(topology)
    if label in labs():
        raise NetlabError(f"the lab {topology.name} is there already: tools/netlab down {topology.name} removes it")
    lab = Lab(label, topology)
    lab.make()
    return lab


def run_in(topology: Topology, command: list[str]) -> int:
    """The command's exit status; the lab is removed however it ends."""
    lab = up(topology)
    try:
        environment = {**os.environ, "NETLAB": topology.name}
        return subprocess.run(command, env=environment, check=False).returncode
    except OSError as error:
        raise NetlabError(f"{command[0]} can't be run: {error.strerror}") from None
    finally:
        remove(lab.label)


def down(*labels: str) -> int:
    """Remove labs. Raises NetlabError if one doesn't exist."""
    for label in labels:
        if not remove(label):
            raise NetlabError(f"there is no lab {label.removeprefix(PREFIX).removeprefix('lab-')}")
        print(f"removed {label}")
    return 0


def perform(parser: argparse.ArgumentParser, options: argparse.Namespace) -> int:
    """Do what the command line asks for. Raises NetlabError."""
    if options.command == "list":
        for label, hosts in labs().items():
            print(f"{label}: {', '.join(hosts)}")
        return 0
    if options.command == "down":
        return down(*(labs() if options.all else [label_of(named(options.topology))]))
    if options.command == "up":
        lab = up(named(options.topology, options.hosts))
        print(f"{lab.topology.name}: {lab.topology.about}\n{describe(lab.topology)}")
        return 0
    if options.command == "run":
        return run_in(named(options.topology, options.hosts), _command(parser, options.argv))
    lab = standing(options.topology)
    if options.command == "exec":
        command = [*lab.inside(options.host), *_command(parser, options.argv)]
        sys.stdout.flush()
        os.execvp(command[0], command)  # noqa: S606 - in this process's place: signals reach the command
    elif options.command == "degrade":
        round_trip_s, loss = options.round_trip_ms / 1_000, options.loss_percent / 100
        lab.degrade(options.host, round_trip_s=round_trip_s, loss=loss, seed=options.seed)
    elif options.command == "pause":
        lab.pause(options.host, options.seconds, drop=options.drop)
    elif options.command == "cut":
        lab.cut(options.sender, options.receiver)
    else:
        lab.heal(options.sender, options.receiver)
    return 0


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    del number, frame
    raise KeyboardInterrupt


def main(arguments: Sequence[str] | None = None) -> int:
    """The exit status."""
    parser = make_parser()
    options = parser.parse_args(arguments)
    if os.geteuid() != 0:
        print("tools/netlab: making network namespaces needs root: start it with sudo", file=sys.stderr)
        return 1
    signal.signal(signal.SIGTERM, _interrupt)  # so that the lab is removed
    try:
        return perform(parser, options)
    except NetlabError as error:
        print(f"tools/netlab: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        return STATUS_INTERRUPTED
