"""The models of the research applications. Each answers from its prompt alone, and with fresh ids."""

import json
from itertools import count
from typing import NamedTuple

from tests.support.openai_provider import call

ASPECTS = ["history", "varieties", "prices"]
REFUSED = "smuggling"
"""A search that the provider refuses halfway. Only the bot plans it, since it alone goes on after a failure."""


class Prompt(NamedTuple):
    """A request without its ids."""

    model: str
    texts: tuple[str, ...]
    """What the user and the models have said."""
    calls: tuple[str, ...]
    results: tuple[str, ...]

    @classmethod
    def of(cls, request):
        texts, calls, results = [], {}, {}
        for item in request.get("messages") or request["input"]:
            if item.get("type") == "function_call":
                calls[item["call_id"]] = item["name"] + item["arguments"]
            elif item.get("tool_calls"):
                calls |= {made["id"]: "{name}{arguments}".format(**made["function"]) for made in item["tool_calls"]}
            elif item.get("type") == "function_call_output":
                results[item["call_id"]] = item["output"]
            elif item["role"] == "tool":
                results[item["tool_call_id"]] = item["content"]
            elif item["role"] != "system":
                content = item["content"]
                texts.append(content if isinstance(content, str) else "".join(part["text"] for part in content))
        # A result under a stale id shows as a difference.
        ordered = tuple(results.get(call_id, "no result") for call_id in calls)
        return cls(request["model"], tuple(texts), tuple(calls.values()), ordered)

    def sorted(self):
        """The same, whichever search has finished first."""
        return self._replace(texts=tuple("\n".join(sorted(text.splitlines())) for text in self.texts))


def reply_to(prompt, *, has_output_tool):
    subject, *notes = prompt.texts[0].splitlines()
    queries, last = [f"{aspect} of {subject}" for aspect in ASPECTS], prompt.results
    match prompt.model, len(prompt.results):
        case "planner", _ if has_output_tool:
            return call("final_result", queries=queries)
        case "planner", _:
            return json.dumps({"queries": [*queries, REFUSED]})
        case "critic", _:
            return call("final_result", queries=["exports", "taxes"] if len(notes) == len(queries) else [])
        case "searcher", 0:
            return call("search", query=subject)
        case "searcher", 1:
            return 400 if subject == REFUSED else call("read", page=last[0])
        case "reporter", 0:
            return [call("search", query=query) for query in queries]
        case "reporter", 3:
            return [call("read", page=page) for page in last]
        case "checker", 0:
            return [call("read", page=f"archive/{year}") for year in (1773, 1848)]
        case "writer", _:
            lines = {line for text in prompt.texts for line in text.splitlines()}
            return f"A report on {'; '.join(sorted(lines))}"
    return f"I have seen {', '.join(last)}"


class Models:
    """Responds for a ``Provider``. ``disturb`` may delay a call, or return an HTTP status in place of its answer."""

    def __init__(self, disturb):
        self.answered = []
        self._disturb = disturb
        self._ids = count()

    async def respond(self, request):
        prompt = Prompt.of(request)
        if status := await self._disturb(prompt):
            return "", status
        self.answered.append(prompt)
        has_output_tool = any(tool.get("name") == "final_result" for tool in request.get("tools", ()))
        return f"reply{next(self._ids)}", reply_to(prompt, has_output_tool=has_output_tool)
