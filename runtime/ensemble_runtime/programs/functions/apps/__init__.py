"""The web app of a project, which is the same program as its function, with another call.

`interfaces` calls a WSGI or an ASGI app as its own server would. `posting` turns the app into a function of a record,
which is all that `save`, the checks and the live analysis know. A worker passes the clients' requests to the same
object; see `workers.transform.apps`. Nothing here knows a web framework.
"""
