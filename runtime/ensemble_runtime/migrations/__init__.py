"""Converts what earlier releases have stored into today's form, when it is loaded.

Stored data opens in every later release. This package is the only one that knows an old format, so that all other code
handles one format and can change freely. The invariants are:

- A migration runs at load, and returns current data unchanged. Its caller does not test for a release.
- It rewrites neither a stored file nor a spec. Digests and revision hashes cover those, so an upgrade restarts no pod.
- It takes and returns plain values, and imports nothing of ours except `errors`. Every layer can therefore call it, and
  it still describes the old format after today's classes have changed. Only `results`, `arrays` and `scores`
  import a library.
- Data that lacks what a current check needs serves without that check. No second check exists for old data.
- A migration is never removed, and has a test on data in the old format. `tests/unit/stored` has the fixtures.

A new optional field needs no migration if its default describes the old data. Neither do the Kubernetes objects of an
earlier operator: they are observed state, which the controller reconciles.

Users' pickles and generated ``model.py`` files name our functions and classes. If you move or rename one of those, add
it to `names.MOVED_NAMES`, and never give its old name to something else. `tests/unit/stored/names.txt` lists them.
"""
