"""Replays a file of requests against a team's old service and against their saved web app, and compares the responses.

The old service may be in production. So `requests` checks the whole file before any is sent, and rejects each route on
which `save` has not ruled out side effects, unless the user allows it. `responses` sends each request once, in the
order of the file, and never follows a redirect. `run` starts the saved app so that nothing which it writes lasts.
"""
