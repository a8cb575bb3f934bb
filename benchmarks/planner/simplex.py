"""Planning time with the planner's simplex solver, compared with SciPy's HiGHS in its place."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from unittest import mock

import numpy as np
import scipy
from scipy.optimize import linprog
from threadpoolctl import threadpool_limits

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.planner.planner_cases import random_problem
from benchmarks.planner.planner_paper import build_paper_problem
from ensemble_operator.planner import Problem
from ensemble_operator.planner.model import throughput
from ensemble_operator.planner.model.instance import Floats, Ints
from ensemble_operator.planner.model.simplex import SteadyState, solve_throughput_lp
from ensemble_operator.planner.solve import make_plan

RANDOM_PROBLEMS = 6
Solver = Callable[..., SteadyState]


def solve_with_highs(
    device: Ints, member: Ints, cost: Floats, capacity: Floats, group_size: Floats, member_count: int
) -> SteadyState:
    """Solve the program of `solve_throughput_lp`. The variables are each cell's work, and the time per row."""
    cells = np.arange(len(device))
    unit = cost.min()  # the tolerances of HiGHS are absolute
    cell_time = np.diag(cost / unit)
    device_time = np.zeros((len(capacity), len(cells)))
    device_time[device, cells] = cost / unit
    capped = np.flatnonzero(capacity[device] > group_size[device] * (1 + 1e-9))
    limits = np.concatenate([capacity, group_size[device[capped]]])
    time_rows = np.column_stack([np.vstack([device_time, cell_time[capped]]), -limits])
    work_rows = np.zeros((member_count, len(cells) + 1))
    work_rows[member, cells] = 1.0

    result = linprog(
        np.append(np.zeros(len(cells)), 1.0),
        A_ub=time_rows,
        b_ub=np.zeros(len(limits)),
        A_eq=work_rows,
        b_eq=np.ones(member_count),
        method="highs-ds",
        options={"presolve": False},
    )

    seconds = result.fun * unit
    work = result.x[:-1]
    device_price = -result.ineqlin.marginals[: len(capacity)]
    member_price = result.eqlin.marginals * unit
    return SteadyState(seconds, device, member, work, work * cost / seconds, device_price, member_price)


def time_planning(problems: Sequence[Problem], solver: Solver, rates: dict[Solver, Floats]) -> float:
    """Return the CPU seconds to plan all problems, and store the plans' rates."""
    with mock.patch.object(throughput, "solve_throughput_lp", solver):
        started = time.process_time()
        rates[solver] = np.array([make_plan(problem).rate for problem in problems])
        return time.process_time() - started


def compare_solvers(label: str, problems: Sequence[Problem], effort: Effort) -> list[str]:
    """Return a row of the table."""
    rates: dict[Solver, Floats] = {}
    solvers: dict[str, Solver] = {"simplex": solve_throughput_lp, "HiGHS": solve_with_highs}
    sides = {name: partial(time_planning, problems, solver, rates) for name, solver in solvers.items()}
    times = alternate(sides, effort.rounds)
    seconds = [f"{median(times[name]):.3f}" for name in solvers]
    rate_ratio = np.mean(rates[solve_with_highs] / rates[solve_throughput_lp])
    return [label, *seconds, f"{ratio(times['HiGHS'], times['simplex']):.2f}", f"{rate_ratio:.3f}"]


def measure_solvers(effort: Effort) -> Report:
    """Plan small and large problems with each solver."""
    threadpool_limits(1)  # as in the operator
    cases = {
        "4 members on 1 GPU": [build_paper_problem(4, 1)],
        "4 members on 4 GPUs": [build_paper_problem(4, 4)],
        "12 members on 4 GPUs": [build_paper_problem(12, 4)],
        "12 members on 16 GPUs": [build_paper_problem(12, 16)],
        f"{RANDOM_PROBLEMS} random problems": [random_problem(seed) for seed in range(RANDOM_PROBLEMS)],
    }
    rows = [compare_solvers(label, problems, effort) for label, problems in cases.items()]
    method = (
        "CPU seconds of `make_plan` on synthetic profiles, with the planner's simplex solver and with `linprog` of "
        f"SciPy {scipy.__version__} (the dual simplex of HiGHS, without presolve). Imports are left out: both sides "
        "load `scipy.optimize` for the upper bound. The last column is the mean ratio of the plans' predicted rates. "
        f"Medians of {effort.rounds} alternating runs."
    )
    header = ("problem", "simplex", "HiGHS", "time, HiGHS / simplex", "rate, HiGHS / simplex")
    return Report(method, header, rows)


if __name__ == "__main__":
    main(measure_solvers, seconds=0, rounds=3)
