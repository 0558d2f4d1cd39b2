"""Two upper bounds on the epsilon of repeated, subsampled Gaussian mechanisms, computed with Opacus. Pure.

The bound from Rényi differential privacy (RDP) is cheap and always applies. The bound from privacy loss random
variables (PRV) is usually 10 to 30 % lower, but it is computed on a grid, which limits where it applies. The
`accountant` takes the lower one.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from opacus.accountants import RDPAccountant
from opacus.accountants.analysis import prv, rdp

RDP_ORDERS = tuple(RDPAccountant.DEFAULT_ALPHAS)
"""Rényi orders to optimize over. Using the orders of Opacus gives the same epsilon as its accountant."""
EPSILON_ERROR = 0.01
"""The error of the grid in epsilon, which is added to the bound. This is the default of Opacus."""
RELATIVE_DELTA_ERROR = 1e-3
"""The fraction of delta that is set aside for the error of the grid. This is the default of Opacus."""
MAX_GRID_POINTS = 2**19
"""Limits time and memory. A longer job gets a coarser grid, whose larger error is added to the bound."""
_MAX_EPSILON_ERROR = 1.0
"""The range of Opacus's grid is known to be safe only below this error."""
_MAX_PRIVACY_LOSS = 200.0
"""Opacus exponentiates the grid, which overflows at about 700."""
_MIN_ROUNDINGS = 1000
"""Covers the rounding in the Fourier transforms, which does not depend on the number of releases."""

# The bound holds without the further orders that Opacus suggests. `catch_warnings` would repeat a task's own warnings.
warnings.filterwarnings("ignore", "Optimal order is the", UserWarning, r"opacus\.")


class Release(NamedTuple):
    """The parameters that determine the privacy loss of a release."""

    noise_multiplier: float
    sample_rate: float


def compute_rdp_epsilon(counts: Mapping[Release, int], delta: float) -> float:
    """Return the RDP bound (Mironov, Talwar and Zhang 2019, arXiv:1908.10530) for these numbers of releases."""
    if not counts:
        return 0.0
    total = sum(_compute_release_rdp(release) * count for release, count in counts.items())
    epsilon, _ = rdp.get_privacy_spent(orders=RDP_ORDERS, rdp=total, delta=delta)
    return max(0.0, float(epsilon))  # With much noise and a large delta, the bound can be negative.


def compute_prv_epsilon(counts: Mapping[Release, int], delta: float) -> float:
    """Return the PRV bound (Gopi, Lee and Wutschitz 2021, arXiv:2106.02848), or infinity where it does not apply.

    It needs releases of one kind, because it assumes that their parameters were fixed in advance. A user who changes
    the noise of a resumed job may have chosen it from the results so far.
    """
    if len(counts) != 1:
        return math.inf
    ((release, count),) = counts.items()
    return _compose_prv(release, count, delta)


@lru_cache(maxsize=16)
def _compute_release_rdp(release: Release) -> Any:
    """Return the Rényi DP of one release at each of `RDP_ORDERS`. Cached, because it takes about 0.1 s."""
    noise, rate = release
    return np.asarray(rdp.compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=RDP_ORDERS))


@lru_cache(maxsize=256)
def _compose_prv(release: Release, count: int, delta: float) -> float:
    """Return the result of Opacus's `PRVAccountant`, whose own grid has no limit and repeats the RDP in each call."""
    delta_error = delta * RELATIVE_DELTA_ERROR
    if delta_error < max(count, _MIN_ROUNDINGS) * sys.float_info.epsilon:
        return math.inf  # The rounding errors of the probabilities add up, and could make the bound too low.
    # The range and the spacing of the grid follow from theorem 5.5 and remark 5.6 of the paper.
    max_loss = 3 + max(
        compute_rdp_epsilon({release: count}, delta_error / 4),
        compute_rdp_epsilon({release: 1}, delta_error / (8 * count)),
        EPSILON_ERROR,
    )
    error_per_spacing = math.sqrt(count * math.log(12 / delta_error) / 2)
    epsilon_error = max(EPSILON_ERROR, error_per_spacing * 2 * max_loss / MAX_GRID_POINTS)
    if max_loss > _MAX_PRIVACY_LOSS or epsilon_error >= _MAX_EPSILON_ERROR:
        return math.inf
    loss = prv.PoissonSubsampledGaussianPRV(release.sample_rate, release.noise_multiplier)
    try:
        with np.errstate(all="ignore"):  # At a sample rate of 1, Opacus takes the logarithm of 0.
            grid = prv.Domain.create_aligned(-max_loss, max_loss, epsilon_error / error_per_spacing)
            single = prv.discretize(prv.TruncatedPrivacyRandomVariable(loss, grid.t_min, grid.t_max), grid)
            composed = prv.compose_heterogeneous([single], [count])
            _, _, upper_bound = composed.compute_epsilon(delta, delta_error, epsilon_error)
    except (RuntimeError, ValueError):  # Opacus has found the grid too inaccurate.
        return math.inf
    return max(0.0, float(upper_bound)) if math.isfinite(upper_bound) else math.inf
