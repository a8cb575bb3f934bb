from ensemble_runtime.plugins import Split, Transform


class Gain(Transform):
    def split(self, item, wanted):
        return GainSplit(item["image"] * self.options.parameters["gain"])


class GainSplit(Split):
    count = 1

    def __init__(self, image):
        self.image = image

    def parts(self):
        yield {"image": self.image}

    def add(self, index, outputs):
        self.outputs = {name: values.copy() for name, values in outputs.items()}

    def finish(self):
        return self.outputs
