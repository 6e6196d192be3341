"""A table of SQLModel, outside the global metadata that other tests migrate."""

from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel


class Base(SQLModel, registry=registry()):
    pass


class Member(Base, table=True):
    id: int = Field(primary_key=True)
    credit: int = 0
