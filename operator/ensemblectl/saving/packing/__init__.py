"""Pickles the user's code without the members' weights, and finds what it still needs from its machine.

- `pickling` writes the pickles. `canonical` makes equal objects equal bytes, so that an unchanged member keeps its
  digest, and `reducers` handles the objects that cloudpickle would store wrongly.
- `credentials`, `variables` and `outside` find what `captures` reports. No message ever has the value of a variable.
- A package from an index becomes a pin. Any other becomes one of the `wheels` in the folder, and never a pin, because
  on an index its name may belong to someone else. `installed` knows which is which.
"""
