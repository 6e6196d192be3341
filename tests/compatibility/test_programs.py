"""Programs written against any release work with this tree."""

import re
from functools import cache

import pytest

from tests.compatibility.interface import MODULES
from tests.compatibility.releases import RELEASES, checkout, each_release, run_python
from tests.support.processes import ROOT
from tests.support.sampling import reduced
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

ONE_OF_EACH_KIND = {
    "zmqagents.ZmqAgentRuntime.send_message takes timeout_s=",
    "zmqagents.RuntimeConfig defaults to cluster='default'",
    "zmqagents.ConfigError is caught as ValueError",
    "zmqagents state export --state",
    "zmqagents-forwarder --bind",
    "variable ZMQAGENTS_GATEWAY_TOKEN",
    "telemetry zmqagents.messages",
    "dashboard route /looks",
    "forwarder route /healthz",
}
SINCE_0_3_0 = {
    "zmqagents.conversations.Conversation.send takes turn_id=",
    "zmqagents.http.create_app takes authenticate=",
    "zmqagents.langgraph.LangGraphAdapter.run_options",
    "zmqagents.pydantic_ai.PydanticAIAdapter.run_options",
    "http route PUT /conversations/{}/{}/turns/{}",
    "http route POST /ag-ui/{}",
    "http route POST /a2a/{}/message:send",
}
SINCE_0_4_0 = {
    "zmqagents.User",
    "zmqagents.Job.resume",
    "zmqagents.ZmqAgentRuntime.remind takes cron=",
    "zmqagents.wait_for_signal takes approvers=",
    "zmqagents approvals answer --user",
    "zmqagents dev --bind",
    "dashboard route /actions",
    "http route POST /approvals/{}",
}
SINCE_0_5_0 = {
    "zmqagents.StoreError",
    "zmqagents.Job.resume takes rerun=",
    "zmqagents.RuntimeConfig defaults to strict_replay=False",
    "zmqagents state claim --release",
}
SINCE_0_6_0 = {
    "zmqagents.patched",
    "zmqagents.testing.crash_test",
    "zmqagents.conversations.HistoryEntry.messages",
    "zmqagents.conversations.TurnEnded.user",
    "zmqagents.conversations.host takes shared_state=",
    "zmqagents jobs check --export",
}
SINCE_0_7_0 = {
    "zmqagents.Job.retry takes from_step=",
    "zmqagents.conversations.TurnResponse.refusal",
    "zmqagents.conversations.host takes answer_timeout_s=",
    "zmqagents.conversations.host takes persisted_fields=",
    "zmqagents jobs retry --from-step",
    "http route POST /conversations/{}/{}/turns/{}/retry",
}
SINCE_0_8_0 = {
    "zmqagents.conversations.recorded",
    "zmqagents.conversations.Conversation.update takes title=",
    "zmqagents.conversations.host takes keep_failed=",
    "zmqagents state export --user",
    "http route PATCH /conversations/{}/{}",
}
SINCE_0_9_0 = {
    "zmqagents.ZmqAgentRuntime.peer_changes",
    "zmqagents.conversations.Conversation.import_messages",
    "zmqagents.conversations.host takes citations=",
    "zmqagents.conversations.tool_call_key",
}
SINCE_0_10_0 = {
    "zmqagents.BlockingConversation",
    "zmqagents.concurrency takes drop_abandoned=",
    "zmqagents serve --metrics",
    "telemetry zmqagents.store.unreachable",
}
SINCE_0_12_0 = {
    "zmqagents.drop_in.GrpcWorkerAgentRuntime",
    "zmqagents.drop_in.GrpcWorkerAgentRuntimeHost.stop takes grace=",
}
FIRST_RELEASED = {
    "0.1.0": ONE_OF_EACH_KIND,
    "0.3.0": SINCE_0_3_0,
    "0.4.0": SINCE_0_4_0,
    "0.5.0": SINCE_0_5_0,
    "0.6.0": SINCE_0_6_0,
    "0.7.0": SINCE_0_7_0,
    "0.8.0": SINCE_0_8_0,
    "0.9.0": SINCE_0_9_0,
    "0.10.0": SINCE_0_10_0,
    "0.12.0": SINCE_0_12_0,
}


@cache
def interface_of(source):
    return set(run_python(source, ROOT / "tests/compatibility/interface.py").splitlines())


def test_every_module_of_the_api_page_is_compared():
    listed = re.findall(r"^\| `(zmqagents[\w.]*)` \|", (ROOT / "docs/api.md").read_text(), re.MULTILINE)
    assert sorted(listed) == MODULES


# The latest release has passed this test itself, so its interface includes those of all the others.
@pytest.mark.parametrize("version", reduced(RELEASES, to=list(RELEASES)[-1:]))
def test_names_arguments_settings_variables_flags_and_routes_remain(source_of, version):
    released = interface_of(source_of(version))
    versions = list(RELEASES)
    for earlier in versions[: versions.index(version) + 1]:
        assert released >= FIRST_RELEASED.get(earlier, set())
    # None stands for the same default of one day; test_failed_retention.py has the difference from an explicit day.
    released = {fact.replace("defaults to retention_s=86400.0", "defaults to retention_s=None") for fact in released}
    lost = sorted(released - interface_of(ROOT))
    assert not lost, "\n".join(lost)


@pytest.mark.timeout(12 * DEADLINE_S)  # it runs dozens of tests, one after the other
@pytest.mark.parametrize("selection", ["subscriber", pytest.param("not subscriber", marks=pytest.mark.soak)])
@pytest.mark.parametrize("version", each_release())
def test_examples_of_the_release_pass_its_tests_unedited(tmp_path, version, selection):
    checkout(RELEASES[version], tmp_path, ["examples", "tests", "tools", "pyproject.toml"])
    (tmp_path / "zmqagents").symlink_to(ROOT / "zmqagents")  # an editable install is shadowed by their state folder
    (tmp_path / "tests/integration/conftest.py").unlink()  # imports internals, for fixtures that these tests don't use
    tests = [*(tmp_path / "tests/integration").rglob("test_examples.py"), "examples/testing"]
    assert " passed" in run_python(tmp_path, "-m", "pytest", "-q", "-k", selection, *tests, timeout_s=10 * DEADLINE_S)
