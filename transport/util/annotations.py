"""Looks at a program's functions and classes without evaluating the annotations that Quorate does not need.

An annotation may name something that is imported only under `TYPE_CHECKING`, even without quotes. The functions of
`inspect` evaluate annotations by default, and then raise NameError.

Python evaluates an annotation only when its class is complete. A field or a method called `date` therefore hides
the type `date` from all annotations of the class, and not only from the later ones. `unhide_types` undoes that.
"""

import builtins
import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from types import CellType, FunctionType, ModuleType
from typing import Any, ClassVar, Final, ForwardRef, get_args, get_origin, get_type_hints

_CONSTANT: Final = re.compile(r"""['"]?(?:\w+\.)?(?:ClassVar|Final)\[""").match


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, for a caller that needs only the parameters."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def written_annotations(cls: type) -> dict[str, Any]:
    """The annotations in the body of a class, for `get_type_hints`.

    A `ClassVar[...]` or a `Final[...]` becomes a bare `ClassVar`. It is no field, so its type need not be defined.
    """
    _unhide_in_class(cls)
    written = inspect.get_annotations(cls, format=Format.FORWARDREF)
    return {name: ClassVar if _is_constant(annotation) else annotation for name, annotation in written.items()}


def _is_constant(annotation: Any) -> bool:
    text = annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
    return bool(_CONSTANT(text)) if isinstance(text, str) else get_origin(annotation) in (ClassVar, Final)


def unhide_types(annotation: Any, seen: set[int] | None = None) -> None:
    """Mend the classes in an annotation, and those in their annotations, so that no member hides a type of its name.

    The classes themselves have to change, because msgspec reads their annotations.
    """
    seen = set() if seen is None else seen
    origin, inner = get_origin(annotation) or annotation, [*get_args(annotation)]
    if id(origin) not in seen:
        seen.add(id(origin))
        with suppress(Exception):  # If the annotations matter, the codec reports what is wrong with them.
            if isinstance(origin, type):
                for base in origin.__mro__:
                    _unhide_in_class(base)
                inner += get_type_hints(origin, format=Format.FORWARDREF).values()
            elif _is_type(origin):
                inner.append(getattr(origin, "__supertype__", None) or origin.__value__)  # A NewType, or an alias.
    for one in inner:
        unhide_types(one, seen)


def _unhide_in_class(cls: type) -> None:
    """Let the class's annotations see a global or built-in type, even if a method or a field has its name."""
    # Python compiles a class's annotations into this function, which looks names up in the class's namespace
    # first. It reaches that through the closure cell `__classdict__`. So the function is rebuilt with a copy of the
    # namespace that lacks the hiding members.
    annotate = getattr(cls, "__annotate__", None)
    if not (isinstance(annotate, FunctionType) and annotate.__closure__):
        return
    code, scope = annotate.__code__, annotate.__globals__
    cells = dict(zip(code.co_freevars, annotate.__closure__, strict=True))
    members = cells["__classdict__"].cell_contents if "__classdict__" in cells else {}
    shared = [name for name in code.co_names if name in members and not _is_type(members[name])]
    # The names of the fields are among the constants. Any other value is probably meant, as in `Literal[type]`.
    shared = [name for name in shared if name in code.co_consts or hasattr(members[name], "__get__")]
    if hiding := {name for name in shared if _is_type(scope.get(name, vars(builtins).get(name)))}:
        cells["__classdict__"] = CellType({name: value for name, value in members.items() if name not in hiding})
        setattr(cls, "__annotate__", FunctionType(code, scope, closure=tuple(cells.values())))  # noqa: B010


def _is_type(value: object) -> bool:
    """Whether it is a type, or a module that may have types, as in `datetime.date`."""
    return isinstance(value, type | ModuleType) or bool(get_origin(value)) or type(value).__module__ == "typing"
