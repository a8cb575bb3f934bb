"""Explanations: one record becomes many rows, and their results become one response.

The rows pass the same pipeline as a client's, so they are explained by whatever is served: transforms, stacks and any
rule. These invariants hold in each gateway:

- One record is explained at a time, with one chunk of its rows in flight. That bounds the memory and the delay of
  other requests.
- All rows of a request use the pipeline of one version, which stays loaded until the request has ended.
- The rows are `is_background`, so no shadow member, statistic, analysis or prediction log sees them.
- No response holds a background row, or an error message that could quote one.
"""
