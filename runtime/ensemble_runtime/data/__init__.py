"""Files, tables and images: it fetches them, identifies them, and converts them to arrays.

- Everything from outside has a limit on its size, and a download is verified against its digest.
- Nothing is unpickled to identify a file.
- A value is carried as it was sent, or rejected with its cause. It is never replaced by a guess.

It may import `config`, `util` and `migrations`.
"""
