"""Turns any text into LaTeX that needs no package, and that prints the same characters."""

import re
import unicodedata

_SYMBOLS = {
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    "[": "{[}",  # at the start of a row, it would open an optional argument
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    '"': r"\texttt{\char34}",
    "*": r"$^*$",
    "†": r"$^\dagger$",
    "‡": r"$^\ddagger$",
    "§": r"$^\S$",
}
_MATH = {"±": "pm", "×": "times", "·": "cdot", "≤": "leq", "≥": "geq", "≈": "approx", "≠": "neq"}
_MATH |= {"∞": "infty", "→": "rightarrow", "λ": "lambda", "Λ": "Lambda"}
for _letter in "αβγδεζηθικμνξπρστυφχψωΓΔΘΞΠΣΥΦΨΩ":
    _name = unicodedata.name(_letter).split()[-1]
    _MATH[_letter] = _name.title() if _letter.isupper() else _name.lower()
_SYMBOLS |= {sign: f"$\\{name}$" for sign, name in _MATH.items()}

# pdfLaTeX stops at a character for which the document has no font. This prints its code point instead.
_FALLBACK = r"\gossamerchar"
_DEFINITION = (
    rf"\providecommand{{{_FALLBACK}}}[2]"
    r"{\ifdefined\Umathchar#1\else\ifcsname u8:\detokenize{#1}\endcsname#1\else U+#2\fi\fi}"
)


def escape(text: str) -> str:
    """Returns the text of a cell. A document that has it needs the ``definitions()``."""
    line = re.sub(r"[\s\x00-\x1f\x7f]+", " ", unicodedata.normalize("NFC", text))
    return "".join(map(_escape_character, line))


def definitions(lines: list[str]) -> list[str]:
    """Returns the lines that must precede escaped text."""
    return [_DEFINITION] if any(_FALLBACK in line for line in lines) else []


def _escape_character(character: str) -> str:
    if character in _SYMBOLS:
        return _SYMBOLS[character]
    if character.isascii():
        return character
    return f"{_FALLBACK}{{{character}}}{{{ord(character):04X}}}"
