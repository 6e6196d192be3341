"""What an operator changes directly in a store: jobs, dead letters, backups and ownership."""

from zmqagents.runtime.administration.actions import (
    Operator,
    OperatorAction,
    Preview,
    Subject,
    change_for,
    redo_from,
)
from zmqagents.runtime.administration.backup import (
    agents_of,
    export_documents,
    export_user,
    import_records,
    import_rows,
    parse_document,
    pending_reminders,
)
from zmqagents.runtime.administration.messages import MessageFilter, Moment, forget_user
from zmqagents.runtime.default_store.places import refusal_for_commands
from zmqagents.runtime.durable.hosts.heartbeats import announce_stop_of

__all__ = [
    "MessageFilter",
    "Moment",
    "Operator",
    "OperatorAction",
    "Preview",
    "Subject",
    "agents_of",
    "announce_stop_of",
    "change_for",
    "export_documents",
    "export_user",
    "forget_user",
    "import_records",
    "import_rows",
    "parse_document",
    "pending_reminders",
    "redo_from",
    "refusal_for_commands",
]
