"""What users do, and what they expect. Each function plays the kind of story that it is named after."""

from tests.simulation.cluster.stories.bursts import burst
from tests.simulation.cluster.stories.carts import carts
from tests.simulation.cluster.stories.conversations import turns
from tests.simulation.cluster.stories.messages import calls, events, jobs, reminders, schedule
from tests.simulation.cluster.stories.moves import errands, wanderer
from tests.simulation.cluster.stories.office import guide, revisions, textbook
from tests.simulation.cluster.stories.retention import letters, month
from tests.simulation.cluster.stories.workflows import repair, saga

PLAYS = {
    play.__name__: play
    for play in (
        *(calls, jobs, events, reminders, schedule, letters),
        *(saga, repair, month, turns, guide, textbook, revisions, burst),
        *(errands, wanderer, carts),
    )
}
