site_name: Ensembles
site_description: An inference server and Kubernetes operator for model ensembles.
site_dir: build/site
strict: true

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [content.code.copy, navigation.sections, navigation.footer, search.highlight, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

plugins: [search]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Tutorials:
      - tutorials/first-ensemble.md
      - tutorials/save.md
      - tutorials/kubernetes.md
      - tutorials/hugging-face.md
      - tutorials/tabular-blend.md
      - tutorials/nnunet.md
      - tutorials/autogluon.md
  - For model owners:
      - Import models:
          - how-to/generate-a-manifest.md
          - how-to/write-a-manifest.md
          - how-to/tree-models.md
          - how-to/training-versions.md
          - how-to/export.md
          - how-to/photos.md
          - how-to/text.md
          - how-to/yolo.md
          - how-to/nnunet.md
      - Combine predictions:
          - how-to/tasks/index.md
          - how-to/tasks/classification.md
          - how-to/tasks/regression.md
          - how-to/tasks/uncertainty.md
          - how-to/tasks/segmentation.md
          - how-to/tasks/detection.md
          - how-to/tasks/embeddings.md
      - Check and improve:
          - how-to/verify.md
          - how-to/evaluate.md
          - how-to/optimize.md
          - how-to/cascades.md
          - how-to/tune-performance.md
          - how-to/engines.md
          - how-to/shadow.md
          - how-to/log-predictions.md
      - Serve and score:
          - how-to/operations.md
          - how-to/containers.md
          - how-to/push.md
          - how-to/send-requests.md
          - how-to/explain.md
          - how-to/score-a-dataset.md
          - how-to/score-on-a-cluster.md
      - Extend:
          - how-to/python-members.md
          - how-to/transforms.md
          - how-to/write-a-plugin.md
  - For platform teams:
      - Install:
          - how-to/install.md
          - how-to/production-checklist.md
          - how-to/gpus.md
          - how-to/cluster-add-ons.md
          - how-to/upgrade.md
      - Deploy:
          - how-to/load-models.md
          - how-to/expose.md
          - how-to/secure-the-gateway.md
          - how-to/adapt-pods.md
          - how-to/gitops.md
          - how-to/rollouts.md
          - how-to/analyze-a-change.md
      - Operate:
          - how-to/monitor.md
          - how-to/autoscale.md
          - how-to/node-maintenance.md
          - how-to/share-a-cluster.md
          - how-to/share-gpus.md
          - how-to/troubleshooting.md
  - Reference:
      - reference/manifest.md
      - reference/combinations.md
      - reference/cli.md
      - reference/helm-values.md
      - reference/inference-api.md
      - reference/formats.md
      - reference/data-files.md
      - reference/tolerances.md
      - reference/python-api.md
      - reference/records.md
      - reference/metrics.md
      - reference/pods.md
      - runtime.md
      - reference/glossary.md
  - Design:
      - design/architecture.md
      - design/life-of-a-request.md
      - design/planner.md
      - design/reconcile.md
      - design/operator.md
      - design/recovery.md
      - design/inventory.md
      - design/model-fusion.md
      - design/partitioning.md
      - design/papers.md
      - design/failure-modes.md
      - design/security.md
      - design/performance.md
