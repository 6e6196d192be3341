"""What a research application reaches outside its process: a provider, and a slow web that logs its calls."""

import asyncio
import time
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import openai


class Services:
    def __init__(self, url, http, log):
        self.client_options = {"base_url": url, "api_key": "unused", "max_retries": 0, "http_client": http}
        self.client = openai.AsyncOpenAI(**self.client_options)
        self._log = Path(log)

    async def search(self, query):
        await asyncio.sleep(self._begin(f"search {query}"))
        return f"wiki/{query.replace(' ', '-')}"

    def read(self, page):
        time.sleep(self._begin(f"read {page}"))
        return f"the text of {page}"

    def _begin(self, call):
        """Log a call, and return how long it takes."""
        with self._log.open("a") as log:
            log.write(call + "\n")
        return 0.01


@asynccontextmanager
async def serving(runtime, app, url, log):
    """Run the ``Researcher`` of one of this folder's modules during the block."""
    researcher = import_module(f"{__package__}.{app}").Researcher
    async with openai.DefaultAsyncHttpxClient(trust_env=False) as http, runtime:
        await researcher.register(runtime, "researcher", lambda: researcher(Services(url, http, log)))
        yield
