"""Helpers that know nothing about ensembles: processes, logs, file systems and the headers of images.

The operator shares this package, so its modules import no model library at load. It may import only `migrations`.
"""
