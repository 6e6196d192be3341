"""The tables and the tokens' key of ``programs/back_end.py``."""

from base64 import urlsafe_b64encode

from jwt import PyJWK
from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel

_SECRET = b"a key that only these tests sign with"
SIGNING_KEY = PyJWK({"kty": "oct", "alg": "HS256", "k": urlsafe_b64encode(_SECRET).decode()})


class Base(SQLModel, registry=registry()):
    pass


class Account(Base, table=True):
    id: int = Field(primary_key=True)
    balance: int


class Credit(Base, table=True):
    key: str = Field(primary_key=True)
    account: int = Field(foreign_key="account.id")
    reason: str
