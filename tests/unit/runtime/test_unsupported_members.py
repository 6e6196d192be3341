"""A member of a release outside the supported range is admitted, with one warning in the log and one from doctor."""

import pytest
from msgspec.structs import replace

from tests.compatibility.releases import RELEASES, UNSUPPORTED
from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from tests.support.mistakes import UNSUPPORTED_RELEASE, messages_named
from tests.unit.protocol.builders import make_record
from zmqagents import __version__
from zmqagents.cli.checks.cluster import ClusterSurvey, check_versions
from zmqagents.cli.checks.findings import Severity
from zmqagents.protocol.connections import features
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.wire.records import LINEAGE, NO_STORE, STREAMS_RESPONSES


def member_of(version, **fields):
    versions = list(features.ADDED_FEATURES)
    added = [features.ADDED_FEATURES[earlier] for earlier in versions[: versions.index(version) + 1]]
    return replace(make_record("old"), features=frozenset().union(*added), **fields)


def join(runtime, record):
    lifecycle_of(runtime).running.cluster.member_changed(MemberChange(MemberEvent.JOINED, record, previous=None))


def warnings_in(caplog):
    return messages_named(caplog, UNSUPPORTED_RELEASE)


def test_table_has_a_row_for_each_release_and_for_this_one():
    assert list(features.ADDED_FEATURES) == [*RELEASES, f"{__version__.rpartition('.')[0]}.0"]
    assert features.UNSUPPORTED == UNSUPPORTED


def test_only_unsupported_releases_are_named():
    named = {version: features.unsupported_release(member_of(version)) for version in features.ADDED_FEATURES}
    assert [version for version, name in named.items() if name] == UNSUPPORTED
    assert (named["0.4.0"], named["0.6.0"], named["0.9.0"]) == ("0.4.0", "0.5.0 or 0.6.0", "0.9.0")


@pytest.mark.parametrize("announced", [set(), {LINEAGE}, {LINEAGE, STREAMS_RESPONSES}])
def test_csharp_process_is_supported(announced):
    assert features.unsupported_release(replace(make_record("csharp"), features=frozenset(announced))) == ""


def test_old_guest_is_not_named():
    assert features.unsupported_release(member_of("0.9.0", guest=1)) == ""


async def test_this_release_announces_the_tables_features_and_causes_no_warning(wired, caplog):
    first = await wired.host()
    guest = await wired.host(guest=True)
    await eventually(first.peers)
    assert node_of(first).record.features - {NO_STORE} == features.FEATURES
    assert node_of(guest).record.features - {NO_STORE} == features.FEATURES
    assert warnings_in(caplog) == []


async def test_member_is_warned_of_once_although_it_rejoins_after_a_partition(wired, caplog):
    runtime = await wired.host()
    join(runtime, member_of("0.9.0"))
    join(runtime, member_of("0.9.0"))
    [warning] = warnings_in(caplog)
    assert "0.9.0" in warning


async def test_command_leaves_the_warning_to_the_workers_and_to_doctor(wired, caplog):
    join(await wired.host(guest=True), member_of("0.9.0"))
    assert warnings_in(caplog) == []


def test_doctor_warns_and_names_the_member():
    finding = check_versions(ClusterSurvey(peers=(), log=(), unsupported=(("worker-1", "0.9.0"),)))
    assert finding.status is Severity.WARN
    assert "worker-1 (0.9.0)" in finding.seen
