"""A shop with a persisted cart, whose classes a deploy may change."""

import sys
from dataclasses import field, make_dataclass
from importlib import import_module
from types import ModuleType

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import call, plan
from zmqagents.conversations import Conversation, ask, host

FRAMEWORKS = ["pydantic_ai", "openai_agents"]
OPENAI_MODEL = "tests.integration.conversations.conformance.with_openai_agents"
ADD, ORDER = call("add"), call("order")
DEFAULTED, REQUIRED = ("count", int, field(default=1)), ("count", int)


def deploy(module_name="cart_models", *new_fields):
    """Replace the application's module, and return the new one."""
    undeploy()
    module = sys.modules[module_name] = ModuleType(module_name)
    module.Item = make_dataclass("Item", [("name", str), *new_fields])
    module.Customer = make_dataclass("Customer", [("cart", list[module.Item])])
    module.Item.__module__ = module.Customer.__module__ = module_name
    return module


def undeploy():
    for name in ("cart_models", "cart_items"):
        sys.modules.pop(name, None)


def agent_of(framework, tools):
    """Each tool is a function of the customer."""

    def adapted(tool):
        async def call_tool(ctx: context_class) -> str:
            return await tool(ctx.deps if framework == "pydantic_ai" else ctx.context)

        call_tool.__name__ = tool.__name__
        return call_tool

    if framework == "pydantic_ai":
        context_class = import_module("pydantic_ai").RunContext
        return shops.pydantic_ai(list(map(adapted, tools)))
    context_class, module = import_module("agents").RunContextWrapper, import_module(OPENAI_MODEL)
    return module.Agent("shop", model=module.Scripted(), tools=[module.function_tool(adapted(one)) for one in tools])


async def host_shop(runtime, framework, models, ordered):
    async def add(customer):
        customer.cart.append(models.Item("tea"))
        return "added"

    async def order(customer):
        await ask("Order?", kind="approval")
        ordered.append(list(customer.cart))
        return f"<ordered {len(customer.cart)}>"

    async def delegate(customer):
        try:
            if framework == "pydantic_ai":
                await clerk.run(plan("hi", [ADD], [ORDER]), deps=customer)
            else:
                await import_module("agents").Runner.run(clerk, plan("hi", [ADD], [ORDER]), context=customer)
        except Exception:  # noqa: BLE001
            return "The clerk has failed."
        return "done"

    def options(_turn):
        return {"deps" if framework == "pydantic_ai" else "context": models.Customer([])}

    clerk, agent = agent_of(framework, [add, order]), agent_of(framework, [add, order, delegate])
    await host(runtime, agent, name="shop", options=options, persisted_fields=["cart"])
    return Conversation(runtime, "shop", "ann")


async def approve(chat):
    return await shops.as_job(chat, answers={request.id: True for request in await chat.pending()})
