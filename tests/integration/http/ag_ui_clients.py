"""AG-UI's own client, in Node.js."""

from tests.integration.http.node_clients import node_client

VERSION = "1.0.7"
COPILOTKITS_VERSION = "1.0.2"


def ag_ui_client(version=VERSION):
    """``ask("run", ...)`` starts a run; with ``open`` in a new client, as after a reload."""
    return node_client("ag_ui_client.cjs", f"ag-ui-client-{version}", f"@ag-ui/client@{version}")


def texts(report):
    return [message.get("content") for message in report["messages"]]


def cards(report):
    """Each tool call's name and arguments, and the result if that follows it directly."""
    messages = report["messages"]
    found = []
    for message, following in zip(messages, [*messages[1:], {}], strict=True):
        for call in message.get("toolCalls", ()):
            result = following["content"] if following.get("toolCallId") == call["id"] else None
            found.append((call["function"]["name"], call["function"]["arguments"], result))
    return found


async def shown(page, *expected):
    """Waits until the client has exactly these messages."""
    while texts(await page.report("changed")) != list(expected):
        pass
