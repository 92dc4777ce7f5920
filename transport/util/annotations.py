"""Looks at a program's functions and classes without evaluating the annotations that Quorate does not need.

From Python 3.14 on, an annotation without quotes may name something that is imported only under `TYPE_CHECKING`. The
functions of `inspect` evaluate annotations by default, and then raise NameError.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
from typing import Any, ClassVar, Final, ForwardRef, get_origin

if sys.version_info >= (3, 14):
    from annotationlib import Format

    _AS_TEXT: Final[dict[str, Any]] = {"annotation_format": Format.STRING}
    _AS_FAR_AS_DEFINED: Final[dict[str, Any]] = {"format": Format.FORWARDREF}
else:
    _AS_TEXT: Final[dict[str, Any]] = {}
    _AS_FAR_AS_DEFINED: Final[dict[str, Any]] = {}

_CONSTANT: Final = re.compile(r"""['"]?(?:\w+\.)?(?:ClassVar|Final)\[""").match


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, for a caller that needs only the parameters."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, **_AS_TEXT)


def written_annotations(cls: type) -> dict[str, Any]:
    """The annotations in the body of a class, for `get_type_hints`.

    A `ClassVar[...]` or a `Final[...]` becomes a bare `ClassVar`. It is no field, so its type need not be defined.
    """
    written = inspect.get_annotations(cls, **_AS_FAR_AS_DEFINED)
    return {name: ClassVar if _is_constant(annotation) else annotation for name, annotation in written.items()}


def _is_constant(annotation: Any) -> bool:
    text = annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
    return bool(_CONSTANT(text)) if isinstance(text, str) else get_origin(annotation) in (ClassVar, Final)
