site_name: Ensembles
site_description: A Kubernetes operator that plans ensembles of models over GPUs and CPUs.
site_dir: build/site
strict: true

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [content.code.copy, navigation.tabs, navigation.sections, navigation.footer, search.highlight, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

extra_css: [site.css]
plugins:
  # Punctuation separates words too. Lunr can confuse terms such as `input=N,N`, and each prefix of them then finds nothing.
  - search: {separator: '[\s\-,:!=\[\](){}"`]+|\.(?!\d)'}

markdown_extensions:
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
  - toc: {permalink: true}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Start:
      - start/own-code.md
      - start/web-app.md
      - start/gpu.md
      - start/first-ensemble.md
      - start/model-files.md
      - start/install.md
      - start/concepts.md
      - start/save-or-init.md
      - start/kubernetes.md
      - start/limits.md
  - Recipes:
      - recipes/tables.md
      - recipes/photos.md
      - recipes/texts.md
      - recipes/tabular-blend.md
      - recipes/hugging-face.md
      - recipes/nnunet.md
      - recipes/autogluon.md
  - Lifecycle:
      - lifecycle/examples.md
      - Import model files:
          - lifecycle/import/generate-a-manifest.md
          - lifecycle/import/write-a-manifest.md
          - lifecycle/import/tree-models.md
          - lifecycle/import/training-versions.md
          - lifecycle/import/export.md
          - lifecycle/import/photos.md
          - lifecycle/import/text.md
          - lifecycle/import/yolo.md
          - lifecycle/import/nnunet.md
      - Combine predictions:
          - lifecycle/combine/index.md
          - lifecycle/combine/classification.md
          - lifecycle/combine/regression.md
          - lifecycle/combine/uncertainty.md
          - lifecycle/combine/segmentation.md
          - lifecycle/combine/detection.md
          - lifecycle/combine/embeddings.md
      - Extend:
          - lifecycle/extend/python-members.md
          - lifecycle/extend/transforms.md
          - lifecycle/extend/write-a-plugin.md
      - Verify:
          - lifecycle/verify/verify.md
          - lifecycle/verify/evaluate.md
      - Optimize:
          - lifecycle/optimize/optimize.md
          - lifecycle/optimize/cascades.md
          - lifecycle/optimize/tune-performance.md
          - lifecycle/optimize/engines.md
      - Serve and score:
          - lifecycle/serve/operations.md
          - lifecycle/serve/containers.md
          - lifecycle/serve/send-requests.md
          - lifecycle/serve/explain.md
          - lifecycle/serve/score-a-dataset.md
          - lifecycle/serve/score-on-a-cluster.md
      - Deploy:
          - lifecycle/deploy/push.md
          - lifecycle/deploy/load-models.md
          - lifecycle/deploy/autoscale.md
      - Retrain:
          - lifecycle/retrain/retrain.md
          - lifecycle/retrain/rollouts.md
          - lifecycle/retrain/analyze-a-change.md
          - lifecycle/retrain/shadow.md
      - Monitor:
          - lifecycle/monitor/monitor.md
          - lifecycle/monitor/log-predictions.md
          - lifecycle/monitor/troubleshooting.md
  - Platform:
      - Run the operator:
          - lifecycle/cluster/install.md
          - lifecycle/cluster/production-checklist.md
          - lifecycle/cluster/gpus.md
          - lifecycle/cluster/cluster-add-ons.md
          - lifecycle/cluster/share-a-cluster.md
          - lifecycle/cluster/share-gpus.md
          - lifecycle/cluster/node-maintenance.md
          - lifecycle/cluster/upgrade.md
      - Operate ensembles:
          - lifecycle/deploy/expose.md
          - lifecycle/deploy/secure-the-gateway.md
          - lifecycle/deploy/adapt-pods.md
          - lifecycle/deploy/gitops.md
          - lifecycle/monitor/status.md
  - Reference:
      - Commands and manifests:
          - reference/manifest.md
          - reference/combinations.md
          - CLI: reference/cli.md
          - runtime.md
          - reference/glossary.md
      - Python:
          - reference/save.md
          - reference/web-apps.md
          - reference/gpu-programs.md
          - reference/live-objects.md
          - reference/python-api.md
      - Requests and data:
          - reference/inference-api.md
          - reference/gateway-limits.md
          - reference/data-files.md
          - reference/prediction-log.md
      - Models:
          - reference/formats.md
          - reference/tabular-models.md
          - reference/image-transforms.md
          - reference/engine-list.md
          - reference/verification.md
          - reference/tolerances.md
          - reference/evaluation.md
      - Clusters:
          - reference/helm-values.md
          - reference/conditions.md
          - reference/rollouts.md
          - reference/pods.md
          - reference/inventory.md
          - reference/model-sources.md
          - reference/images.md
          - reference/metrics.md
  - Design:
      - design/architecture.md
      - design/life-of-a-request.md
      - design/planner.md
      - design/reconcile.md
      - design/recovery.md
      - design/inventory.md
      - design/model-fusion.md
      - design/partitioning.md
      - design/papers.md
      - design/failure-modes.md
      - design/security.md
      - design/performance.md
