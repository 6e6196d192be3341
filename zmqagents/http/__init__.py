"""Serves agents and conversations to any language: JSON routes with an OpenAPI document, A2A and AG-UI.

::

    app = create_app(runtime, agents=["shop"], conversations=["support"], authenticate=user_of)

The app holds no state, so any replica serves any request.

It needs no message classes either: hosts describe their types, so a deploy of the workers needs none of the server.
"""

from zmqagents._extras import importing_extra

with importing_extra("http"):
    from zmqagents.http.access import user_key
    from zmqagents.http.app import create_app
    from zmqagents.http.page import chat_page
    from zmqagents.http.token_file import TokenFile

__all__ = ["TokenFile", "chat_page", "create_app", "user_key"]
