"""The projects of gpu_projects.py. Each becomes the `service.py` of a package, beside a copy of `shared.py`.

A project has three functions. `write_models()` writes random weights into the working directory, `make_record(random)`
returns a record, and `load_predict()` loads the weights and returns the function for one record.
"""
