"""Decides when and where a durable message (a job, reminder or stored event) runs."""
