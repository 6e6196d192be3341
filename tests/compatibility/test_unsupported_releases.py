"""The table of features matches the real releases, and a member of an unsupported one causes a warning."""

import pytest

from tests.compatibility.releases import RELEASES, UNSUPPORTED
from tests.support.clusters import eventually, joined_peers, node_of
from tests.support.mistakes import UNSUPPORTED_RELEASE, messages_named
from zmqagents.protocol.connections.features import ADDED_FEATURES, FEATURES

pytestmark = [pytest.mark.integration, pytest.mark.slow]

VERSIONS = list(RELEASES)
AT_THE_BOUNDARY = (UNSUPPORTED[-1], VERSIONS[VERSIONS.index(UNSUPPORTED[-1]) + 1])


def cases():
    for version in VERSIONS:
        yield pytest.param(version, "worker", marks=() if version in AT_THE_BOUNDARY else pytest.mark.soak)
        yield pytest.param(version, "storeless", marks=pytest.mark.soak)
        yield pytest.param(version, "guest", marks=pytest.mark.soak)


@pytest.mark.parametrize(("version", "kind"), list(cases()))
async def test_release_has_the_listed_features_and_is_warned_of_if_unsupported(
    cluster, launch, package_of, tmp_path, caplog, *, version, kind
):
    runtime = await cluster.host()
    settings = {"worker": {"state": f"sqlite:///{tmp_path}/old.db"}, "storeless": {}, "guest": {"guest": True}}[kind]
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("tally_host", source=package_of(version), instance_id="old", **place, **settings)
    await old.report("started")
    await eventually(lambda: joined_peers(runtime) == 1)

    [record] = [record for record in node_of(runtime).membership.live() if record.instance_id == "old"]
    so_far = VERSIONS[: VERSIONS.index(version) + 1]
    assert record.features & FEATURES == {feature for release in so_far for feature in ADDED_FEATURES[release]}
    warnings = messages_named(caplog, UNSUPPORTED_RELEASE)
    is_expected = version in UNSUPPORTED and kind != "guest"
    assert [version in line.partition(", with which")[0] for line in warnings] == [True] * is_expected
