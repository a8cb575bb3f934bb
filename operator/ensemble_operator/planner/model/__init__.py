"""The problem model: the planner's input and output, and the throughput and score of an allocation matrix.

Throughout the planner, `device`, `member`, `type_` and `option` index the arrays of an `Instance`.
"""
