"""What the workers and the web server agree on."""

import os

from openai import APIConnectionError, InternalServerError, RateLimitError

from zmqagents import Retry

MODEL_LIMIT = int(os.environ.get("CHAT_MODEL_LIMIT", "8"))  # requests that the provider takes at once
EXPIRE_S = 30 * 86_400
RETRY = Retry(attempts=12, on=(RateLimitError, APIConnectionError, InternalServerError), max_backoff_s=30)
