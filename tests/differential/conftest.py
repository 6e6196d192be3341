import pytest

pytest.register_assert_rewrite("tests.differential.harness", "tests.differential.killing")


@pytest.fixture(autouse=True)
def _without_telemetry(monkeypatch):
    for name in ("LANGSMITH_TRACING_V2", "LANGCHAIN_TRACING_V2", "ENABLE_INSTRUMENTATION"):
        monkeypatch.setenv(name, "false")
