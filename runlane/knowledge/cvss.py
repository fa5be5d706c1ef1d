"""Calculation of a severity, such as `high`, from a CVSS vector, for advisories that state none.

Source: CVSS v3.1, sections 5 and 7; CVSS v4.0, section 8.
"""

import math
from typing import Final

_IMPACT: Final = {"H": 0.56, "L": 0.22, "N": 0.0}
_BANDS: Final = ((9.0, "critical"), (7.0, "high"), (4.0, "medium"), (0.1, "low"), (0.0, "none"))

_V4_VALUES: Final = {"AV": "NALP", "PR": "NLH", "UI": "NPA", "AC": "LH", "AT": "NP"}  # Most severe first.
_MACRO_VECTORS: Final = {
    (0, 0, 1): (10.0, 9.6, 9.3, 9.2, 7.9),
    (0, 0, 2): (9.3, 9.0, 8.8, 8.0, 6.9),
    (0, 1, 1): (9.5, 9.1, 9.2, 8.2, 7.1),
    (0, 1, 2): (9.2, 8.1, 8.4, 7.0, 6.3),
    (1, 0, 1): (9.4, 8.9, 8.6, 7.6, 6.5),
    (1, 0, 2): (8.7, 7.5, 7.2, 5.7, 5.3),
    (1, 1, 1): (9.0, 7.7, 7.4, 5.9, 5.8),
    (1, 1, 2): (7.7, 6.6, 6.1, 5.2, 2.3),
    (2, 0, 1): (8.6, 7.4, 7.2, 5.7, 4.7),
    (2, 0, 2): (7.0, 5.4, 5.3, 3.6, 2.4),
    (2, 1, 1): (7.3, 5.5, 6.1, 5.1, 2.4),
    (2, 1, 2): (5.4, 4.3, 4.6, 1.8, 1.0),
}
"""Scores by the levels of EQ1, EQ2 and EQ4. The columns are EQ3 and EQ6: 00, 01, 10, 11 and 21."""


def _base_score_v4(metrics: dict[str, str]) -> float:
    access, complexity, impact, subsequent = (
        [list(_V4_VALUES.get(name, "HLN")).index(metrics[name]) for name in group.split()]
        for group in ("AV PR UI", "AC AT", "VC VI VA", "SC SI SA")
    )
    if min(impact + subsequent) == 2:
        return 0.0
    eq1 = 2 if all(access) or metrics["AV"] == "P" else int(any(access))
    eq3 = 2 if all(impact) else int(any(impact[:2]))
    eq2, eq4 = int(any(complexity)), 1 + all(subsequent)
    row, column = _MACRO_VECTORS[eq1, eq2, eq4], 2 * eq3
    # For each class that has a lower level: that level's score, and how far the vector is towards it.
    lower = [(0.0, 0.0)] * (2 - eq2)  # A base vector is at the top of EQ5, and of level 0 of EQ2.
    if eq1 < 2:
        lower.append((_MACRO_VECTORS[eq1 + 1, eq2, eq4][column], (sum(access) - eq1) / 4))
    if eq3 < 2:
        lower.append((row[3] if eq3 else max(row[1:3]), (sum(impact) - eq3) / (7 + eq3)))
    if eq4 < 2:
        lower.append((_MACRO_VECTORS[eq1, eq2, 2][column], sum(subsequent) / 5))
    reduction = sum((row[column] - score) * share for score, share in lower) / len(lower)
    return round(row[column] - reduction + 1e-6, 1)


def base_score(vector: str) -> float | None:
    """Return the base score from 0 to 10, or None if this is not a complete CVSS 3 or 4 vector."""
    metrics = dict(part.partition(":")[::2] for part in vector.split("/"))
    try:
        if metrics.get("CVSS") == "4.0":
            return _base_score_v4(metrics)
        is_changed = {"U": False, "C": True}[metrics["S"]]
        loss = 1 - math.prod(1 - _IMPACT[metrics[name]] for name in "CIA")
        weights = {
            "AV": {"N": 0.85, "A": 0.62, "L": 0.55, "P": 0.2},
            "AC": {"L": 0.77, "H": 0.44},
            "PR": {"N": 0.85, "L": 0.68, "H": 0.5} if is_changed else {"N": 0.85, "L": 0.62, "H": 0.27},
            "UI": {"N": 0.85, "R": 0.62},
        }
        exploitability = 8.22 * math.prod(values[metrics[name]] for name, values in weights.items())
    except KeyError, ValueError:
        return None
    impact = 7.52 * (loss - 0.029) - 3.25 * (loss - 0.02) ** 15 if is_changed else 6.42 * loss
    total = min((impact + exploitability) * (1.08 if is_changed else 1), 10)
    return math.ceil(round(total * 10, 4)) / 10 if impact > 0 else 0.0


def severity(vector: str) -> str | None:
    """Return the severity of a CVSS vector, such as `high`, or None if the vector cannot be scored."""
    score = base_score(vector)
    return None if score is None else next(label for minimum, label in _BANDS if score >= minimum)
