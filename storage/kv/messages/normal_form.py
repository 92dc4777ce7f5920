"""Folds a text so that its composed and decomposed spellings are equal. Entries depend on it, so it must never change.

This is Unicode's canonical caseless match, with the normalization of Unicode 14.0. Unicode
promises that no later version normalizes the characters of 14.0 differently. So `unicodedata` gets only those, and
every version of Python gives the same result.
"""

import re
from functools import cache
from typing import Final
from unicodedata import combining, normalize

from storage.kv.messages.case_folding import fold

_KNOWN: Final = """
3C-376 37E-37F 385-38A 38C-38C 38E-3A1 3A3-52E 531-556 587-587 591-5C7 5D0-5EA 5F2-5F2 610-6ED 711-74A 7EB-7F3 7FD-82D
859-85B 898-95F 9A1-9A2 9AF-9AF 9BC-9BE 9C7-9C7 9CB-9CD 9D7-9D7 9DC-9DD 9DF-9DF 9FE-9FE A16-A1C A2B-A2B A32-A33 A36-A36
A38-A38 A3C-A3C A4D-A4D A59-A5B A5E-A5E ABC-ABC ACD-ACD B21-B22 B3C-B3E B47-B48 B4B-B4D B56-B57 B5C-B5D B92-B94 BBE-BBE
BC6-BC7 BCA-BCD BD7-BD7 C3C-C3C C46-C48 C4D-C4D C55-C56 CBC-CC2 CC6-CC8 CCA-CCD CD5-CD6 D3B-D3E D46-D47 D4A-D4D D57-D57
DCA-DCA DCF-DCF DD9-DDF E38-E3A E48-E4B EB8-EBA EC8-ECB F18-F43 F4C-F69 F71-F93 F9C-FB9 FC6-FC6 1025-10C5 10C7-10C7
10CD-10CD 1100-11FF 135D-135F 13F8-13FD 1714-1715 1734-1734 17D2-17DD 18A9-18A9 1939-193B 1A17-1A18 1A60-1A7C 1A7F-1A7F
1AB0-1ACE 1B05-1B44 1B6B-1B73 1BAA-1BF3 1C37-1C37 1C80-1C88 1C90-1CBA 1CBD-1CBF 1CD0-1CF9 1DC0-1F15 1F18-1F1D 1F20-1F45
1F48-1F4D 1F50-1F57 1F59-1F59 1F5B-1F5B 1F5D-1F5D 1F5F-1F7D 1F80-1FB4 1FB6-1FC4 1FC6-1FD3 1FD6-1FDB 1FDD-1FEF 1FF2-1FF4
1FF6-1FFE 2000-2001 20D0-20F0 2126-2183 2190-232A 24B6-2ADD 2C00-2CF2 2D7F-2D7F 2DE0-2DFF 302A-302F 3046-3094 3099-30FE
A640-A6F1 A722-A7C9 A7D0-A7D0 A7D6-A7D8 A7F5-A82C A8C4-A8C4 A8E0-A953 A9B3-A9C0 AAB0-AAC1 AAF6-AAF6 AB70-ABED AC00-D7A3
F900-FA6D FA70-FAD9 FB00-FB06 FB13-FB17 FB1D-FB36 FB38-FB3C FB3E-FB3E FB40-FB41 FB43-FB44 FB46-FB4E FE20-FE2F FF21-FF3A
101FD-101FD 102E0-102E0 10376-1037A 10400-10427 104B0-104D3 10570-1057A 1057C-1058A 1058C-10592 10594-10595 10A0D-10A0F
10A38-10A3A 10A3F-10A3F 10AE5-10AE6 10C80-10CB2 10D24-10D27 10EAB-10EAC 10F46-10F50 10F82-10F85 11046-11046 11070-11070
1107F-110BA 11100-11134 11173-11173 111C0-111CA 11235-11236 112E9-112EA 1133B-1133E 11347-11347 1134B-1134D 11357-11357
11366-1136C 11370-11374 11442-11446 1145E-1145E 114B0-114C3 115AF-115AF 115B8-115C0 1163F-1163F 116B6-116B7 1172B-1172B
11839-1183A 118A0-118BF 11930-11935 11938-11938 1193D-11943 119E0-119E0 11A34-11A47 11A99-11A99 11C3F-11C3F 11D42-11D45
11D97-11D97 16AF0-16AF4 16B30-16B36 16E40-16E5F 16FF0-16FF1 1BC9E-1BC9E 1D157-1D1C0 1D242-1D244 1E000-1E006 1E008-1E018
1E01B-1E021 1E023-1E024 1E026-1E02A 1E130-1E136 1E2AE-1E2AE 1E2EC-1E2EF 1E8D0-1E8D6 1E900-1E94A 2F800-2FA1D
"""
"""Ranges in which Unicode 14.0 has assigned every character. They include all that it normalizes or folds."""
_MARKS_IN_A_ROW: Final = 30
"""How many combining marks in a row, such as accents, are normalized.

Further marks stay as they are, because sorting them takes quadratic time. No language needs so many.
"""


def fold_and_compose(text: str) -> str:
    """The text in a form that all its spellings share, whatever their case and however they write accents.

    The form is composed, so that the prefix "jose" does not match "josé".
    """
    if text.isascii():
        return text.lower()
    # The pattern has a group, so every second piece is one that must not be normalized.
    pieces = _left_out().split(text)
    pieces[::2] = [normalize("NFC", fold(normalize("NFD", piece))) for piece in pieces[::2]]
    pieces[1::2] = map(fold, pieces[1::2])
    return "".join(pieces)


@cache
def _left_out() -> re.Pattern[str]:
    """Matches what is not normalized: characters outside of _KNOWN, and the marks after the first _MARKS_IN_A_ROW."""
    ranges = [[int(number, 16) for number in word.split("-")] for word in _KNOWN.split()]
    known = "".join(f"{chr(first)}-{chr(last)}" for first, last in ranges)
    characters = (chr(code) for first, last in ranges for code in range(first, last + 1))
    marks = "".join(character for character in characters if combining(normalize("NFD", character)[0]))
    # Spaces and digits need no normalization, but including them leaves most texts in one piece.
    return re.compile(f"([^\\0-\\x7f{known}]+|[{marks}](?<=[{marks}]{{{_MARKS_IN_A_ROW + 1}}})[{marks}]*)")
