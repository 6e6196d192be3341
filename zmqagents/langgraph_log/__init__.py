"""The stored form of a graph's progress log, and its readers.

This part of the LangGraph integration doesn't import LangGraph, so that any process can show a graph's turns.
"""
