"""Following the store's changes, for watched and stale queries and for listeners.

- change_feed.py: tells watched queries of changes, by few long polls
- topic_feed.py: makes the requests for all listeners to a topic
- listener_starts.py: keeps calls from overtaking a new listener
- stale.py: a query's `stale`
- local_copy.py: the copy that `stale` reads
- partial_copy.py: what that copy knows at one revision
"""
