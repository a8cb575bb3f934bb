"""The folds and the feature generator of an AutoGluon `TabularPredictor`, in the files that `init` derives from it."""
