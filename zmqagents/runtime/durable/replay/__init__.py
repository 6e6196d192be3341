"""Decides what a job's steps and waits return, in the first attempt and in a replay of the journal."""
