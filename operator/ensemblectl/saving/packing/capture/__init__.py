"""Controls the content of stored code and exports, and reports what the code still reads from its machine.

- `canonical` writes equal objects as equal bytes, in any process, so that an unchanged member keeps its digest.
  `network_files` does the same for exports.
- `reducers` handles the objects that cloudpickle would store wrongly.
- `credentials`, `variables` and `outside` find what `findings` reports. No message ever has the value of a variable.
"""
