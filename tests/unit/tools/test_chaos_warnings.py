"""A run of tools/chaos fails if the runtime blames one of its programs."""

import subprocess
import sys

from tests.support.mistakes import IDLE_HOSTS, NO_SUBSCRIBERS
from tests.support.processes import DEADLINE_S, ROOT
from tools.chaos_program.main import mistakes_in


def test_each_warning_of_a_mistake_is_reported_once():
    logs = [f"joined\nfirst [{IDLE_HOSTS}]\nleft", f"second [{IDLE_HOSTS}]"]
    assert mistakes_in(logs) == [f"a correct program was warned: first [{IDLE_HOSTS}]"]


def test_warning_that_a_fault_can_cause_is_not():
    assert mistakes_in([f"an event [{NO_SUBSCRIBERS}]"]) == []


def test_job_that_has_stopped_is_reported():
    assert mistakes_in(["ERROR [job-blocked] why"]) == ["a correct program was warned: ERROR [job-blocked] why"]


def test_program_logs_the_names_by_which_mistakes_are_found():
    program = (
        "from tools.chaos_program.logs import log_with_names; from zmqagents._logging import Log, get_logger;"
        f"log_with_names(); get_logger('other').warning('unnamed'); Log().warning({IDLE_HOSTS!r}, 'any words')"
    )
    command = [sys.executable, "-c", program]
    log = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stderr
    assert log.startswith("WARNING [-] unnamed")
    assert mistakes_in([log]) == [f"a correct program was warned: WARNING [{IDLE_HOSTS}] any words"]
