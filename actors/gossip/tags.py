"""Validates and changes a server's own tags, and decides which tags apply after a restart.

Tags are KEY=VALUE labels that gossip spreads to all members. They come from `--tag`, or are set while the server runs.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from actors.gossip.member import TAG_CHARS_MAX
from transport.errors import QuorateError
from transport.util.text import shortened

Tags = dict[str, str]

CLUSTER_TAG = "quorate-cluster"
"""The tag with the cluster's name (cluster_name.py)."""


class TagsError(QuorateError):
    """Invalid tags, or an invalid change of them.  The message says why in one line."""

    exit_code = 2


def tags_error(tags: Mapping[Any, Any]) -> str:
    """Why these cannot be a server's tags, or "". The types are checked too, since a program may pass anything."""
    for key, value in tags.items():
        tag = shortened(f"{key}={value}")
        if not (isinstance(key, str) and isinstance(value, str)):
            return f"tag {tag} is invalid: both KEY and VALUE must be str"
        if not key or "=" in key:
            return f"tag {tag} does not have a valid name: write KEY=VALUE"
        if not (key.isprintable() and value.isprintable()):
            return f"tag {tag} contains unprintable characters: remove them"
    chars = sum(len(key) + len(value) for key, value in tags.items())
    # Multiplying by False gives "", so tags within the limit have no error.
    return f"the tags have {chars} characters in total, but at most {TAG_CHARS_MAX} are allowed" * (
        chars > TAG_CHARS_MAX
    )


def changed(tags: Mapping[str, str], put: Mapping[str, str], remove: Iterable[str]) -> Tags:
    """The tags after setting some and removing others, sorted by name.  Raises TagsError."""
    after = {**tags, **put}
    for key in remove:
        if key not in after:
            known = f"it has {', '.join(sorted(tags))}" if tags else "it has none"
            raise TagsError(f"there is no tag {shortened(key)} ({known}); nothing was changed")
        del after[key]
    if after.get(CLUSTER_TAG) != tags.get(CLUSTER_TAG):
        raise TagsError(f"the tag {CLUSTER_TAG} can only be changed with --cluster-name; nothing was changed")
    error = tags_error(after)
    if error:
        raise TagsError(f"{error}; nothing was changed")
    return dict(sorted(after.items()))


def tags_at_start(kept: Mapping[str, str], given_before: Mapping[str, str], given: Mapping[str, str]) -> Tags:
    """The tags of a restarted server. For each tag, the latest change wins.

    `kept` are the tags that the server had when it stopped. `given_before` and `given` are the `--tag` options of the
    previous start and of this one. A change that was made while the server ran stays as long as that tag's option is
    the same, so that one command line is right for every start. An option that is new, different or gone counts as a
    later change.
    """
    after = dict(kept)
    for key in given.keys() | given_before.keys():
        if given.get(key) == given_before.get(key):
            continue
        if key in given:
            after[key] = given[key]
        else:
            after.pop(key, None)
    return after
