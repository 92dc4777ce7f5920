"""Evaluates the annotations of a replicated class, so that each field has a real type from which to make its codec.

`typing.get_type_hints` is not enough for that. Take these classes, inside a function that also defines `Mail`:

    class Inbox[T](Replicated):
        items: Queue[T]

    class Mails(Inbox["Mail"], name="mails"):
        last: "Mail | None" = None

`all_annotations` gives `{"items": Queue[Mail], "last": Mail | None}` for `Mails`. `_type_arguments` finds that `T`
stands for `Mail`. `_own_annotations` then evaluates one class at a time, because a base may have been defined in
another function, whose local names are gone by now.

Throughout, `local_names` has the variables around the class statement. An annotation with an undefined name raises
NameError, and classes.py then tries again when the class is first used.
"""

from contextlib import suppress
from typing import Any, ClassVar, get_args, get_origin, get_type_hints

from quorate.replicated.encoding.shapes import substitute
from quorate.replicated.fields import Field
from transport.util.annotations import written_annotations


def all_annotations(cls: type, local_names: dict[str, Any]) -> dict[str, Any]:
    """The evaluated annotations of a class and its bases, with the type variables of generic bases filled in."""
    annotations, arguments = {}, _type_arguments(cls, local_names)
    # We begin with the oldest base, so that a subclass's annotation replaces that of its base.
    for base in reversed(cls.__mro__):
        for name, annotation in _own_annotations(base, local_names if base is cls else {}).items():
            annotations[name] = substitute(annotation, arguments[base]) if base in arguments else annotation
    return annotations


def _type_arguments(cls: type, local_names: dict[str, Any]) -> dict[type, dict[Any, Any]]:
    """What the type variables of each generic base stand for in this class.

    For `class Mails(Inbox[Mail])`, where `Inbox` is generic in `T`, that is `{Inbox: {T: Mail}}`.
    """
    found: dict[type, dict[Any, Any]] = {}
    for child in cls.__mro__:
        for alias in vars(child).get("__orig_bases__", ()):
            base = get_origin(alias)
            if variables := getattr(base, "__parameters__", ()):
                # An argument may be a string. `get_type_hints` resolves those only in annotations, hence this class.
                alone = type("Base", (), {"__annotations__": {"base": alias}, "__module__": child.__module__})
                # A name that only a type checker knows leaves the variables open.
                with suppress(NameError):
                    alias = get_type_hints(alone, localns=local_names, include_extras=True)["base"]
                    # An argument may be a variable of `child` itself, whose meaning we know from a subclass before it.
                    given = [substitute(argument, found.get(child, {})) for argument in get_args(alias)]
                    found.setdefault(base, dict(zip(variables, given, strict=False)))
    return found


def _own_annotations(cls: type, local_names: dict[str, Any]) -> dict[str, Any]:
    """The evaluated annotations in a class's own body.

    `get_type_hints(cls)` would evaluate those of the bases too, and fail if they use another function's local names.
    """
    written = written_annotations(cls)
    if vars(cls).get("_quorate_is_ready"):
        # Its descriptors have kept the evaluated annotations. A name without a descriptor is no field.
        members = {name: vars(cls).get(name) for name in written}
        return {name: field.annotation if isinstance(field, Field) else ClassVar for name, field in members.items()}
    # An annotation may also name a class that is nested in this one.
    names = local_names | {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    evaluated: dict[str, Any] = {}
    for name, annotation in written.items():
        # Each annotation is evaluated in a class of its own, so that an error can name its field.
        alone = type(cls.__name__, (), {"__annotations__": {name: annotation}, "__module__": cls.__module__})
        try:
            evaluated |= get_type_hints(alone, localns=names, include_extras=True)
        except (SyntaxError, TypeError) as error:
            raise TypeError(
                f"the annotation of {cls.__name__}.{name} is not a type: {error}. If a field or a method has the name "
                "of a type in that annotation, import the type under another name"
            ) from None
    return evaluated
