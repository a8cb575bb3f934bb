"""A function for pickled pipelines. A subprocess can import it from here, but not from a test module."""

import pandas as pd


def split_dates(frame: pd.DataFrame) -> pd.DataFrame:
    return pd.concat([column.dt.month + column.dt.hour / 24 for _, column in frame.items()], axis=1).to_numpy()
