"""The search for the best allocation matrix.

The allocation procedure of Pochelu et al. (arXiv 2208.14049) has two steps:

1. `worst_fit` fits the members into device memory by worst-fit decreasing.
2. `greedy` improves that matrix, one cell at a time.

The other modules go beyond the paper. `bound` limits the rate of any matrix, and `rounding` turns that bound into a
further start. `price_guided` and `local` escape the optima of the greedy step. `multi_start` runs all of them in order,
and `goals` applies it to each objective.
"""
