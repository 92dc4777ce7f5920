"""Following the store's changes, for watched and stale queries.

- change_feed.py: tells watched queries of changes, by few long polls
- stale.py: a query's `stale`
- local_copy.py: the copy that `stale` reads
- excerpt.py: what that copy knows at one revision
"""
