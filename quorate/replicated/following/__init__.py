"""Following the store's changes, for watched and stale queries and for listeners.

- change_feed.py: wakes a watched query when its rows change, and lets the queries share their long polls
- topic_feed.py: makes the requests for all listeners to a topic
- listener_starts.py: keeps calls from overtaking a new listener
- stale.py: answers `method.stale(...)` from a copy of the instance that the client keeps
- fetching_source.py: fetches the rows that such a query needs, and the copy lacks
- local_copy.py: keeps that copy up to date
- partial_copy.py: what that copy knows at one revision
"""
