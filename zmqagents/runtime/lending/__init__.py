"""``state="cluster"``: members with an SQLite file lend it to the others (SPEC.md section 8.11).

Store requests travel between *store nodes*, guests that a lender and a borrower each run beside their member. So they
have links of their own, and never wait behind calls, whose handlers may be waiting for a commit. They also work before
the member has joined, and after it has left. A lender's store node has a thread of its own, so no handler can block it.
Discovery, keys, forwarders, large payloads and failure detection are those of any node.

A store node listens on a free port, which a firewall or a port mapping may not let through. So a lender's member also
serves requests, on its event loop, to the borrowers that can't reach a store node.

Lending begins when the first borrower appears. Until then, a process with a file has no second node, and no thread.
"""
