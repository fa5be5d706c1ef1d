"""Calculation of a severity, such as `high`, from a CVSS 3 vector, for advisories that state none.

Source: CVSS v3.1, sections 5 and 7.
"""

import math
from typing import Final

_IMPACT: Final = {"H": 0.56, "L": 0.22, "N": 0.0}
_BANDS: Final = ((9.0, "critical"), (7.0, "high"), (4.0, "medium"), (0.1, "low"), (0.0, "none"))


def base_score(vector: str) -> float | None:
    """Return the base score from 0 to 10, or None if this is not a complete CVSS 3 vector."""
    metrics = dict(part.partition(":")[::2] for part in vector.split("/"))
    try:
        is_changed = {"U": False, "C": True}[metrics["S"]]
        loss = 1 - math.prod(1 - _IMPACT[metrics[name]] for name in "CIA")
        weights = {
            "AV": {"N": 0.85, "A": 0.62, "L": 0.55, "P": 0.2},
            "AC": {"L": 0.77, "H": 0.44},
            "PR": {"N": 0.85, "L": 0.68, "H": 0.5} if is_changed else {"N": 0.85, "L": 0.62, "H": 0.27},
            "UI": {"N": 0.85, "R": 0.62},
        }
        exploitability = 8.22 * math.prod(values[metrics[name]] for name, values in weights.items())
    except KeyError:
        return None
    impact = 7.52 * (loss - 0.029) - 3.25 * (loss - 0.02) ** 15 if is_changed else 6.42 * loss
    total = min((impact + exploitability) * (1.08 if is_changed else 1), 10)
    return math.ceil(round(total * 10, 4)) / 10 if impact > 0 else 0.0


def severity(vector: str) -> str | None:
    """Return the severity of a CVSS 3 vector, such as `high`, or None if the vector cannot be scored."""
    score = base_score(vector)
    return None if score is None else next(label for minimum, label in _BANDS if score >= minimum)
