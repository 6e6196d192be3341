"""What an operator changes directly in a store: jobs, dead letters, backups and ownership."""

from zmqagents.runtime.administration.actions import (
    CANCEL,
    RETRY,
    Operator,
    OperatorAction,
    RedoPreview,
    Subject,
    change_for,
    redo_from,
)
from zmqagents.runtime.administration.backup import (
    export_records,
    import_records,
    import_states,
    parse_record,
    reminders_of,
)
from zmqagents.runtime.administration.messages import (
    PAGE,
    MessageFilter,
    Moment,
    Rewritten,
    cancel_descendants,
    change,
    dead_letters,
    forget,
    forget_user,
    messages_of,
    of_user,
    pending_messages,
    users_of,
    wake_parents,
)
from zmqagents.runtime.durable.hosts.heartbeats import announce_stop_of, live_clusters
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY, owner_in, set_owner
from zmqagents.runtime.durable.retention import owns_anything
from zmqagents.runtime.legacy import reminders

__all__ = [
    "CANCEL",
    "CLAIM_KEY",
    "PAGE",
    "RETRY",
    "MessageFilter",
    "Moment",
    "Operator",
    "OperatorAction",
    "RedoPreview",
    "Rewritten",
    "Subject",
    "announce_stop_of",
    "cancel_descendants",
    "change",
    "change_for",
    "dead_letters",
    "export_records",
    "forget",
    "forget_user",
    "import_records",
    "import_states",
    "live_clusters",
    "messages_of",
    "of_user",
    "owner_in",
    "owns_anything",
    "parse_record",
    "pending_messages",
    "redo_from",
    "reminders",
    "reminders_of",
    "set_owner",
    "users_of",
    "wake_parents",
]
