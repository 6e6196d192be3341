"""The arithmetic of ``per_minute``."""

from hypothesis import given
from hypothesis import strategies as st

from zmqagents.runtime.limits.cluster_limits import SLACK_S, Rate


@given(st.integers(1, 400), st.randoms(use_true_random=True))
def test_no_minute_has_more_permits_than_the_limit(per_minute, draw):
    rate, taken_until_s, now_s, starts_s = Rate(per_minute), 0.0, 0.0, []
    while len(starts_s) < 2 * per_minute + 2:
        now_s += draw.choice([0, 0, draw.uniform(0, rate.interval_s), draw.uniform(0, 3 * rate.interval_s)])
        count = draw.randint(1, rate.batch)
        taken_until_s, wait_s = rate.reserve(taken_until_s, now_s, count)
        starts_s += [now_s + wait_s + draw.choice([0, 0.99 * SLACK_S])] * count
    starts_s.sort()
    assert min(last_s - first_s for first_s, last_s in zip(starts_s, starts_s[per_minute:], strict=False)) > 60
