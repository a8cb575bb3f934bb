"""Finds the packages that the saved code needs, and makes each available to an image.

A pickle names only some of them, and libraries import many others just because they are installed. So `search` runs the
stored requests in a `trial` process that cannot import what an image would lack, and adds packages until they pass.
"""
