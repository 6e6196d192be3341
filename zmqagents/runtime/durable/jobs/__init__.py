"""The caller's view of a job: the ``Job`` handle, and the client and server that implement its methods."""
