"""Serves the requests to a saved web app in a transform worker.

`wsgi` serves one request in each thread, and `asgi` many on its event loop. Both are record runners too, because the
checks and the live analysis send records. `responses` turns what an app returns into the bytes that its client gets,
and `cell_calls` sends the calls of its models to the cells.
"""
