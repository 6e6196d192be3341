"""A retry waits as long as a ``Retry-After`` header asks."""

from email.message import Message
from email.utils import formatdate
from urllib.error import HTTPError

import aiohttp
import httpx
import pytest

from tests.twins.clock import wall_s
from tests.unit.runtime.durable.steps.scripts import ACTOR, script
from zmqagents import Retry, step
from zmqagents.runtime.durable.replay.outcomes import retry_after_ms


def busy(headers):
    request = httpx.Request("GET", "http://provider.invalid")
    return httpx.HTTPStatusError("busy", request=request, response=httpx.Response(429, headers=headers))


@pytest.mark.parametrize(
    ("headers", "expected_ms"),
    [
        ({"Retry-After": "30"}, 30_000),
        ({"Retry-After": "1.5"}, 1_500),
        ({"Retry-After": "2", "Retry-After-Ms": "1200"}, 1_200),
        ({"Retry-After": "2", "Retry-After-Ms": "soon"}, 2_000),
        ({"Retry-After": "86400"}, 300_000),
        ({"Retry-After": "inf"}, 300_000),
        ({"Retry-After": "Fri, 31 Dec 2999 23:59:59 GMT"}, 300_000),
        ({"Retry-After": "Sun, 06 Nov 1994 08:49:37 GMT"}, 0),
        *(({"Retry-After": text}, 0) for text in ("", "soon", "-5", "nan")),
        ({}, 0),
    ],
)
def test_header_is_read_in_each_of_its_forms(headers, expected_ms):
    assert retry_after_ms(busy(headers)) == expected_ms


async def test_date_counts_from_now(wired):
    assert 59_000 <= retry_after_ms(busy({"Retry-After": formatdate(wall_s() + 60, usegmt=True)})) <= 60_000


def test_exception_may_hold_the_headers_itself():
    headers = Message()
    headers["Retry-After"] = "30"
    with HTTPError("http://provider.invalid", 429, "busy", headers, None) as error:
        assert retry_after_ms(error) == 30_000
    assert retry_after_ms(aiohttp.ClientResponseError(None, (), headers=headers)) == 30_000


@pytest.mark.parametrize(("delay", "expected_ms"), [("29s", 30_000), ("0.5s", 1_500), ("soon", 0)])
def test_delay_in_the_body_of_gemini_gets_the_second_that_was_rounded_off(delay, expected_ms):
    error = busy({})
    error.details = {"error": {"details": [{"violations": []}, {"retryDelay": delay}]}}
    assert retry_after_ms(error) == expected_ms


def test_longest_pause_in_a_group_counts():
    group = RuntimeError()
    group.exceptions = (busy({"Retry-After": "3"}), KeyError(), busy({"Retry-After": "2"}))
    assert retry_after_ms(group) == 3_000


@pytest.mark.parametrize("retried", ["job", "step"])
@pytest.mark.parametrize(("backoff_s", "pause_s"), [(1, 8), (16, 16)])
async def test_retry_waits_for_the_longer_of_its_backoff_and_the_header_of_a_cause(host, retried, backoff_s, pause_s):
    times_s = []
    retries = {retried: Retry(attempts=2, backoff_s=backoff_s, max_backoff_s=backoff_s)}

    def request():
        times_s.append(wall_s())
        if len(times_s) == 1:
            raise RuntimeError from busy({"Retry-After": "8"})

    async def limited(_agent):
        await step.options(retry=retries.get("step"))("request", request)

    await (await host.submit(script(limited), ACTOR, retry=retries.get("job"))).result()
    assert pause_s <= times_s[1] - times_s[0] < 1.25 * pause_s + 1
