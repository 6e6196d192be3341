"""Messages with free-form fields, for tests between processes. No annotation names the classes of their values."""

import ipaddress
from dataclasses import dataclass
from fractions import Fraction
from http import HTTPStatus
from typing import Any, NamedTuple
from uuid import SafeUUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, HttpUrl, PostgresDsn

from zmqagents import CborSerializer, JsonSerializer, MsgpackSerializer


class Audit(BaseModel):
    details: dict[str, Any]


@dataclass
class PackedAudit:
    details: dict[str, Any]


@dataclass
class CborAudit:
    details: dict[str, Any]


SERIALIZERS = [JsonSerializer(Audit), MsgpackSerializer(PackedAudit), CborSerializer(CborAudit)]


@dataclass(frozen=True)
class AuditLine:
    extra: Any


class AuditNote[T](BaseModel):
    content: T


class AuditSpan(NamedTuple):
    start: int
    end: int


def shared_values():
    """Values whose classes both processes have loaded."""
    return {
        "enums": [HTTPStatus.OK, SafeUUID.unknown],
        "urls": [HttpUrl("https://shop.test/tea"), PostgresDsn("postgresql://db/shop")],
        "others": [ipaddress.ip_address("::1"), ipaddress.ip_network("10.0.0.0/8"), Fraction(1, 3), ZoneInfo("UTC")],
        "classes": [AuditLine((1, 2)), AuditNote[int](content=3), AuditSpan(1, 2)],
        "frozen": [{frozendict(a=(frozendict(b=1),)): 1}, {AuditLine(frozendict(a=1))}],
    }
