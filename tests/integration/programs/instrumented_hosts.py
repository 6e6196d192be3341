"""Forks hosts of one framework's metered agent, under a library that instruments it. Spans stay in memory."""

import os
import sys
from importlib import import_module
from pathlib import Path

from tests.integration.conversations import metered
from tests.integration.programs.forking import fork_on_command
from tests.integration.programs.reporting import SETTINGS, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host

for variable in [
    name for name in os.environ if name.startswith(("LANGCHAIN", "LANGSMITH", "LOGFIRE", "OTEL", "SENTRY"))
]:
    del os.environ[variable]  # they name endpoints and tokens
FRAMEWORK = SETTINGS["framework"]


def refuse_other_hosts(event, arguments):
    if event == "socket.getaddrinfo" and arguments[0] not in (None, "localhost", "127.0.0.1", "::1"):
        raise RuntimeError(f"the instrumentation has looked up {arguments[0]!r}")


def sentry():
    sdk, envelopes = import_module("sentry_sdk"), []

    class InMemory(import_module("sentry_sdk.transport").Transport):
        def capture_envelope(self, envelope):
            envelopes.append(envelope.serialize())

    def has_spans():
        sdk.flush()
        return any(b"gen_ai" in envelope for envelope in envelopes)

    options = {}
    if SETTINGS["is_short"]:  # by default it imports every package that it knows
        integration = import_module("sentry_sdk.integrations.openai_agents").OpenAIAgentsIntegration()
        options = {"auto_enabling_integrations": False, "integrations": [integration]}
    sdk.init(transport=InMemory(), traces_sample_rate=1.0, **options)
    return has_spans


def in_memory():
    """Returns a span processor, and a function that tells whether it has got a span that is not ours."""
    exporter = import_module("opentelemetry.sdk.trace.export.in_memory_span_exporter").InMemorySpanExporter()

    def has_spans():
        return any("zmqagents" not in span.instrumentation_scope.name for span in exporter.get_finished_spans())

    return import_module("opentelemetry.sdk.trace.export").SimpleSpanProcessor(exporter), has_spans


def logfire():
    library, (processor, has_spans) = import_module("logfire"), in_memory()
    library.configure(send_to_logfire=False, console=False, additional_span_processors=[processor])
    if FRAMEWORK in ("openai_agents", "pydantic_ai"):  # the others use the global provider
        getattr(library, f"instrument_{FRAMEWORK}")()
    return has_spans


def openinference():
    provider, (processor, has_spans) = import_module("opentelemetry.sdk.trace").TracerProvider(), in_memory()
    import_module("opentelemetry.trace").set_tracer_provider(provider)
    package, name = {
        "agent_framework": ("agent_framework", "AgentFrameworkToOpenInferenceProcessor"),
        "agentchat": ("autogen_agentchat", "AutogenAgentChatInstrumentor"),
        "langgraph": ("langchain", "LangChainInstrumentor"),
        "openai_agents": ("openai_agents", "OpenAIAgentsInstrumentor"),
        "pydantic_ai": ("pydantic_ai", "OpenInferenceSpanProcessor"),
    }[FRAMEWORK]
    instrument = getattr(import_module(f"openinference.instrumentation.{package}"), name)()
    if name.endswith("Processor"):
        provider.add_span_processor(instrument)
    else:
        instrument.instrument(tracer_provider=provider, raise_exception_on_conflict=True)
    if FRAMEWORK == "pydantic_ai":
        import_module("pydantic_ai").Agent.instrument_all()
    provider.add_span_processor(processor)
    return has_spans


sys.addaudithook(refuse_other_hosts)
build, instrument = getattr(metered, FRAMEWORK), globals()[SETTINGS["library"]]
build()  # for its imports
if FRAMEWORK == "openai_agents":
    import_module("agents").set_trace_processors([])  # the default one exports to OpenAI
    import_module("agents").set_tracing_disabled(disabled=False)
early = None if SETTINGS["is_late"] else instrument()


async def serve(settings, logs):
    def options(_turn):
        if has_spans():
            metered.script.Log().add("traced")
        return {}

    metered.script.Log.folder = Path(logs)
    runtime = ZmqAgentRuntime(**settings)
    await host(runtime, build(), name="first")  # so that the adapter has installed its patches
    has_spans = early or instrument()
    await host(runtime, build, name="clerk", options=options)
    await runtime.start()
    report("fork", value=os.getpid())
    await runtime.wait_until_stopped()


fork_on_command(serve)
