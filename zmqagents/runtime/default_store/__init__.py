"""The default store. That of the unnamed cluster belongs to the first folder that uses it.

A process uses the store once it hosts a persisted type or stores work. Its folder then becomes the *owner*, or else it
is refused. A store of an earlier release has data but no owner. Hosting a type that has work there counts as a use, and
so does deleting data. Any folder may read the jobs of such a store, which takes nothing.

Every other process is a *visitor*, such as a caller or a stateless worker. It sees none of the store's data. But it has
records to share with the processes of its folder: heartbeats, subscriptions and rate limits. Their keys and queues get
a prefix for that folder, which hides them from all others. If the folder becomes the owner, they lose the prefix.

A folder has several paths, and a new one with each deploy. So the store maps each path that it has seen to a *project*,
which is named by the id of its first path.

*Rejected:* a store for each folder, since a deploy into a new folder would silently start empty.
"""
