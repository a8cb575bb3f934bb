"""Forks the project's programs from a process that has imported them, which saves the tests a second or two for each.

While it is enabled, `subprocess.Popen` does so by itself. The result is a real child of the caller, with its own
streams, environment, signals and exit code. Only `/proc/PID/cmdline`, `/proc/PID/environ` and its imports differ.

A program gets a new interpreter if anything could change its imports: another Python, an installed wheel, or a variable
such as PYTHONPATH. So do all programs of tests that are marked `hub` or use the fixture `new_interpreters`.
"""
