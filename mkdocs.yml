# `make docs` builds this site. tools/site_hooks.py adds the Python API, and the files outside docs/ that pages link to.
site_name: rallypoint
site_description: A formally modelled reference implementation of PyTorch's elastic rendezvous
site_dir: build/site
use_directory_urls: false  # The paths of pictures in HTML then mean the same as in plain Markdown.
exclude_docs: requirements.txt
hooks: [tools/site_hooks.py, tools/site_tla.py]
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # The theme would load its fonts from another host.
  features: [navigation.tabs, navigation.sections, toc.integrate, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors of plain Markdown

plugins:
  - search:
      separator: '[\s\-,:=()]+|\.(?!\d)'
  - mkdocstrings:
      handlers:
        python:
          options:
            allow_inspection: false
            docstring_section_style: list
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false

nav:
  - Home: README.md
  - Verify:
      - The path:
          - 1. On an Ascend server: guides/ascend.md
          - 2. The protocol: verification/protocol.md
          - 3. TLA+ and TLC: verification/specification.md
          - 4. The property test: verification/state_machine.md
          - 5. Review a change: verification/review.md
      - More on verification:
          - verification/from_pytorch.md
          - verification/proofs.md
          - verification/tests.md
          - verification/any_handler.md
          - guides/ascend.zh.md
  - Run jobs:
      - The path:
          - 1. Quick start: guides/quick_start.md
          - 2. Prepare your script: guides/script.md
          - 3. Deploy: guides/production.md
          - 4. Failures: guides/jobs.md
          - 5. Operate a job: guides/operating.md
      - Further guides:
          - guides/troubleshooting.md
          - guides/migration.md
          - guides/launchers.md
          - guides/checkpoints.md
          - guides/survivors.md
          - guides/embedding.md
  - Reference:
      - reference/options.md
      - reference/versions.md
      - reference/benchmarks.md
      - Invariants: source/rallypoint/testing/invariants/README.md
      - Configurations: source/tla/configurations.md
  - Python API:
      - reference/python_api.md
