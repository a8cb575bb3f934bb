"""torchvision's Faster R-CNN takes a list of photos, and reaches its cap of detections in the whole sample."""

from pathlib import Path

import torch
from PIL import Image
from torch import nn
from torchvision.models.detection import FasterRCNN
from torchvision.models.detection.rpn import AnchorGenerator
from torchvision.ops import MultiScaleRoIAlign
from torchvision.transforms.functional import to_tensor

import ensemblectl
from support.saving import assert_serves, write_photos

CAP = 12

torch.manual_seed(0)
backbone = nn.Sequential(nn.Conv2d(3, 8, 4, 4), nn.ReLU(), nn.Conv2d(8, 8, 4, 4))
backbone.out_channels = 8
detector = FasterRCNN(
    backbone,
    num_classes=2,
    min_size=96,
    max_size=128,
    rpn_anchor_generator=AnchorGenerator(((24,),), ((1.0,),)),
    box_roi_pool=MultiScaleRoIAlign(["0"], 3, 2),
    box_detections_per_img=CAP,
).eval()


def read(record):
    return [to_tensor(Image.open(record["photo"]))]


def take_boxes(outputs, _):
    return dict(outputs["rcnn"][0])


def predict(record):
    with torch.no_grad():
        return take_boxes({"rcnn": detector(read(record))}, record)


sample = [{"photo": path} for path in write_photos(Path("sample"), [(64, 64), (80, 60)])]
records = [{"photo": path} for path in write_photos(Path("new"), [(200, 150), (300, 8), (33, 47)], seed=1)]
assert {len(predict(record)["boxes"]) for record in sample} == {CAP}
assert len(predict(records[1])["boxes"]) < CAP

report = ensemblectl.save("wheat", {"rcnn": (detector, read)}, take_boxes, data=sample, verify=False)
assert_serves(report.manifest, records, predict)
