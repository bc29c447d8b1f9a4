# The documentation site. Build it with `make docs`, which runs build_site.py.
site_name: dynamo-py
site_description: A leaderless, replicated, durable key-value store for Python
docs_dir: !ENV SITE_PAGES
site_dir: !ENV SITE_OUTPUT

# A broken link, a missing anchor or a page that is not in `nav` fails the build.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
# Generated pages that show linked source files.
not_in_nav: /source/

theme:
  name: material
  # Use the system's fonts, because the default fonts are loaded from a CDN.
  font: false
  logo: assets/logo.svg
  favicon: assets/logo.svg
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.top
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

extra_javascript:
  - assets/tables.js
extra_css:
  - assets/site.css
extra:
  # The offline plugin loads a script from a CDN unless a polyfill has "iframe-worker" in its name.
  polyfills:
    - assets/search-words.js
    - assets/search-ranking.js
    - assets/search-no-iframe-worker.js

plugins:
  - search:
      # The plugin collects the sections, and search-ranking.js ranks them. The theme uses this
      # separator to highlight the matches on a page.
      separator: '[\s\-,:;!=\[\]()"`/?]+|\.(?!\d)'
  - offline

markdown_extensions:
  - tables
  - pymdownx.highlight:
      # site.css styles commands and their output by language.
      pygments_lang_class: true
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

# One tab for each folder of docs/, in the order of docs/README.md.
nav:
  - Home: README.md
  - Contents: docs/README.md
  - Learn:
      - Tutorial: docs/learn/tutorial.md
      - How it works: docs/learn/how-it-works.md
      - Consistency: docs/learn/consistency.md
      - From an embedded store to two regions: docs/learn/from-embedded-to-regions.md
      - Coming from Redis or DynamoDB: docs/learn/coming-from-redis-or-dynamodb.md
      - The shopping-cart demo: docs/learn/shopping-cart-demo.md
      - Frequently asked questions: docs/learn/faq.md
      - Feature maturity: docs/learn/feature-maturity.md
      - Glossary: docs/learn/glossary.md
  - Develop:
      - The Python client: docs/develop/python-client.md
      - Connecting with a URL: docs/develop/connecting.md
      - Embedded stores: docs/develop/embedded-stores.md
      - Typed buckets and models: docs/develop/models.md
      - Merging edits by field: docs/develop/merging-by-field.md
      - Secondary indexes: docs/develop/secondary-indexes.md
      - Sorted buckets: docs/develop/sorted-buckets.md
      - The change feed: docs/develop/change-feed.md
      - Strong buckets: docs/develop/strong-buckets.md
      - Transactions: docs/develop/transactions.md
      - Snapshots: docs/develop/snapshots.md
      - Distributed locks: docs/develop/locks.md
      - Data modelling: docs/develop/data-modelling.md
      - Recipes: docs/develop/recipes.md
      - A shop in FastAPI: docs/develop/fastapi-shop.md
      - Testing your program: docs/develop/testing.md
      - Caches for Flask and Django: docs/develop/caches.md
      - Celery results: docs/develop/celery.md
      - The HTTP API: docs/develop/http.md
      - Dask, Ray and Arrow: docs/develop/dask-ray-and-arrow.md
  - Operate:
      - A first production cluster: docs/operate/first-cluster.md
      - Deployment: docs/operate/deployment.md
      - Reverse proxies: docs/operate/reverse-proxies.md
      - Sizing nodes and clusters: docs/operate/sizing.md
      - Overload: docs/operate/overload.md
      - Choosing a storage engine: docs/operate/storage-engines.md
      - Regions: docs/operate/regions.md
      - Running a cluster: docs/operate/running-a-cluster.md
      - Backup and restore: docs/operate/backups.md
      - Upgrades: docs/operate/upgrades.md
      - Import and export: docs/operate/import-and-export.md
      - Moving to more partitions: docs/operate/more-partitions.md
      - Monitoring: docs/operate/monitoring.md
      - The web console: docs/operate/web-console.md
      - Finding the cause of a problem: docs/operate/doctor.md
      - Troubleshooting: docs/operate/troubleshooting.md
      - Security: SECURITY.md
      - TLS certificates: docs/operate/certificates.md
      - Users and rights: docs/operate/users.md
  - Reference:
      - Python API reference: docs/reference/python-api.md
      - Command line: docs/reference/command-line.md
      - Commands: docs/reference/commands.md
      - Configuration: docs/reference/configuration.md
      - Metrics: docs/reference/metrics.md
      - Performance: docs/reference/performance.md
      # build_site.py fills in the pages of docs/reference that are not listed elsewhere.
      - Formats and details: [REFERENCE_PAGES]
      - Client protocol: docs/reference/client-protocol.md
      - Protocol between nodes: tools/site/node-protocol.md
      - Changelog: CHANGELOG.md
  - Design:
      - Architecture: ARCHITECTURE.md
      - Overview of the notes: docs/design/README.md
      - The request path: docs/design/hot-path.md
      - Tail latency: docs/design/tail-latency.md
      - Clients: docs/design/clients.md
      - Shared directories: docs/design/shared-directories.md
      - Inline reads: docs/design/inline-reads.md
      - Wire format: docs/design/wire-format.md
      - Contexts and retries: docs/design/contexts.md
      - CRDTs: docs/design/data-types.md
      - Merging by field: docs/design/merging-by-field.md
      - Expiry: docs/design/expiry.md
      - Strong buckets: docs/design/strong-buckets.md
      - Transactions: docs/design/transactions.md
      - Locks: docs/design/locks.md
      - Groups and indexes: docs/design/groups-and-indexes.md
      - Bucket properties: docs/design/bucket-properties.md
      - Storage: docs/design/storage.md
      - Scans over many partitions: docs/design/scans.md
      - Cold reads: docs/design/cold-reads.md
      - Connections: docs/design/connections.md
      - Admission: docs/design/admission.md
      - Timeouts: docs/design/timeouts.md
      - Membership in large clusters: docs/design/membership.md
      - Machines: docs/design/machines.md
      - Token assignment: docs/design/claim.md
      - Ownership transfer: docs/design/ownership-transfer.md
      - Anti-entropy: docs/design/anti-entropy.md
      - Recovery: docs/design/recovery.md
      - Tombstone collection: docs/design/tombstones.md
      - Neighbourhoods: docs/design/neighbourhoods.md
      - The change feed: docs/design/change-feed.md
      - Consistent cuts: docs/design/cuts.md
      - Regions: docs/design/regions.md
      - The home region: docs/design/home-region.md
      - Changing N: docs/design/replica-count.md
      - Throttling background work: docs/design/throttle.md
      - Users and permissions: docs/design/users.md
      - The simulator: docs/design/simulation.md
      - Linux and macOS: docs/design/platforms.md
      - Dependencies: docs/design/dependencies.md
      - The ring package: ring/README.md
      - The gossip package: gossip/README.md
  - Contributing:
      - How to contribute: CONTRIBUTING.md
      - Running the simulator: docs/contributing/simulator.md
      - System tests: docs/contributing/system-tests.md
      - Benchmarks and stress tests: docs/contributing/benchmarks.md
