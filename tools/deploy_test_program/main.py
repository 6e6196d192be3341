"""The command line of ``tools/deploy-test``."""

from __future__ import annotations

import argparse
import secrets
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from tools.deploy_test_program.commands import DeployError, run
from tools.deploy_test_program.compose import Compose
from tools.deploy_test_program.kubernetes import Kubernetes
from tools.deploy_test_program.site import Build, Site
from tools.deploy_test_program.trial import trial_on

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "deploy"
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP

DESCRIPTION = """\
Builds the image of examples/deploy, and deploys it in a new Compose project, and with --context in a new namespace.
While the people of `tools/chaos --mode day` chat, it rolls out a release, rolls back, scales, kills containers and
restarts the database. Then it removes what it has made, except pushed images. It uses no real model."""

EPILOG = """\
columns:
  failed     requests that got a 5xx, no response or half of one; a repeat is another request
  resumed    streams that a stopping server has ended early, and that another has continued
  accepted   turns, retries and approvals that got a 202
  lost       findings of the audit, such as an unfinished turn, a wrong history or a repeated tool; each is listed
             under the event during which its user left

The exit status is 1 if a planned change fails a request, work is lost, or a container crashes or runs out of memory.
It is 2 if the test can't run.

examples:
  tools/deploy-test
  tools/deploy-test --context kind-kind --push "kind load docker-image"
  tools/deploy-test --context staging --registry registry.example/shop --push "docker push" --no-compose --repeat 5
  tools/deploy-test --context kind-kind --push "kind load docker-image" --lose-node "docker kill" --drain-node"""


def parse_options() -> argparse.Namespace:
    """Exits with 2 for invalid arguments."""
    parser = argparse.ArgumentParser(
        "tools/deploy-test",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--context", metavar="NAME", help="the kubectl context; without it, no cluster is touched")
    parser.add_argument("--push", metavar="COMMAND", help="brings an image to the nodes; its name is appended")
    parser.add_argument("--registry", metavar="PREFIX", help="precedes the images' names")
    parser.add_argument("--no-compose", action="store_true", help="test only on Kubernetes")
    parser.add_argument("--forwarders", action="store_true", help="test the overlay with forwarders and Redis")
    parser.add_argument("--repeat", metavar="N", type=int, default=1, help="rounds of planned changes (default: 1)")
    nodes = parser.add_argument_group(
        "events that disturb the whole cluster", "Each takes a node that has a worker, but not the database."
    )
    nodes.add_argument("--drain-node", action="store_true", help="evict all its pods, whose emptyDir data is lost")
    nodes.add_argument("--lose-node", metavar="COMMAND", help="switches it off for good; its name is appended")
    options = parser.parse_args()
    needs_cluster = options.push or options.no_compose or options.drain_node or options.lose_node
    if not options.context and (needs_cluster or options.context is not None):
        parser.error("name the cluster with --context NAME")
    if options.repeat < 0:
        parser.error("--repeat can't be negative")
    if options.drain_node and not options.repeat:
        parser.error("--drain-node is a planned change, and --repeat 0 skips those")
    if options.lose_node is not None and not options.lose_node.strip():
        parser.error("--lose-node needs a command")
    return options


def make_build(options: argparse.Namespace, stack: ExitStack) -> Build:
    """Build the images, and copy the example. ``stack`` removes them."""
    name = f"deploy-test-{secrets.token_hex(4)}"
    prefix = f"{options.registry.rstrip('/')}/" if options.registry else ""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{name}-")))

    def build_image(role: str, dockerfile: Path, context: Path, *arguments: str) -> str:
        image = f"{prefix}zmqagents-{role}:{name}"
        print(f"Building {image}", flush=True)
        run("docker", "build", "--force-rm", "--file", dockerfile, "--tag", image, *arguments, context)
        stack.callback(clean_up, partial(run, "docker", "image", "rm", image))
        return image

    shutil.copytree(EXAMPLE, folder / "deploy", ignore=shutil.ignore_patterns(".env"))
    for part in ("chaos_program", "deploy_test_program"):
        shutil.copytree(ROOT / "tools" / part, folder / "image/tools" / part, ignore=shutil.ignore_patterns("*.pyc"))
    example = build_image("example", EXAMPLE / "Dockerfile", ROOT)
    dockerfile = Path(__file__).parent / "inside" / "Dockerfile"
    image = build_image("test", dockerfile, folder / "image", "--build-arg", f"EXAMPLE={example}")
    forwarder = build_image("forwarder", EXAMPLE / "forwarders" / "Dockerfile", ROOT) if options.forwarders else None
    return Build(name, folder / "deploy", image, forwarder)


def clean_up(action: Callable[[], object]) -> None:
    """Run it to its end despite a further Ctrl-C, which its commands ignore too. Report a failure, and go on."""
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in STOP_SIGNALS}
    try:
        action()
    except DeployError as error:
        print(f"Not removed: {error}", file=sys.stderr)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def save_logs(site: Site) -> None:
    """Write them to a file that outlasts the test, if the engine still responds."""
    with suppress(DeployError):
        logs = site.logs()
        with tempfile.NamedTemporaryFile(
            "w", encoding="utf-8", prefix="deploy-test-", suffix=".log", delete=False
        ) as file:
            file.write(logs)
        print(f"The containers' logs are in {file.name}", flush=True)


def passes_on(site: Site, name: str, repeat: int) -> bool:
    """Deploy, run the trial, and remove the deployment."""
    print(f"\n{site.title}: starting {name}", flush=True)
    try:
        site.start()
        with trial_on(site) as trial:
            has_passed = trial.run(repeat)
        if not has_passed:
            save_logs(site)
    except DeployError:
        save_logs(site)
        raise
    finally:
        with suppress(OSError):  # the terminal may be gone
            print(f"{site.title}: removing {name}", flush=True)
        clean_up(site.remove)
    return has_passed


def passes(options: argparse.Namespace) -> bool:
    """Run the whole test. Raises DeployError."""
    if options.context:
        print(run("kubectl", "--context", options.context, "version"), end="")
    if not options.no_compose:
        print(run("docker", "compose", "version"), end="")
    with ExitStack() as stack:
        build = make_build(options, stack)
        verdicts = [] if options.no_compose else [passes_on(Compose(build), build.name, options.repeat)]
        if options.push:
            for image in filter(None, (build.image, build.forwarder_image)):
                run(*shlex.split(options.push), image)
        if options.context:
            site = Kubernetes(build, options.context, drains=options.drain_node, lose_command=options.lose_node)
            verdicts.append(passes_on(site, build.name, options.repeat))
    return all(verdicts)


def main() -> int:
    """Return the exit status."""
    options, begun_s = parse_options(), time.monotonic()
    for number in STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        has_passed = passes(options)
    except DeployError as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    print(f"\n{'Passed' if has_passed else 'FAILED'} after {time.monotonic() - begun_s:.0f} s")
    return int(not has_passed)
