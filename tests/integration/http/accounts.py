"""The tables and the tokens' key of ``programs/back_end.py``."""

from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel

SIGNING_KEY = "a key that only these tests sign with"


class Base(SQLModel, registry=registry()):
    pass


class Account(Base, table=True):
    id: int = Field(primary_key=True)
    balance: int


class Credit(Base, table=True):
    key: str = Field(primary_key=True)
    account: int = Field(foreign_key="account.id")
    reason: str
