# Zensical's settings for the manual. `tox -e site` builds it into site/.
# docs/site_build.py adds the navigation, and the pages that are not in docs/.

site_name: zbroker
site_description: Stores a lab's or a factory's readings on a few cheap machines, and keeps them through power cuts
use_directory_urls: false

validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  variant: classic
  font: false  # a plant's network may have no internet
  features: [navigation.footer, navigation.prune, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey}
extra_css: [site.css]

markdown_extensions:
  - admonition
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The anchors of GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  search:
    separator: '[\s\-.,:()=`"/]+'
  mkdocstrings:
    handlers:
      python:
        options:
          filters: ["!^_"]
          inherited_members: true
          members_order: source
          merge_init_into_class: true
          separate_signature: true
          show_bases: false
          show_if_no_docstring: true
          show_root_full_path: false
          show_root_heading: true
          show_signature_annotations: true
          show_source: false
          show_attribute_values: false
          docstring_section_style: list
          # Types are in the signatures.
          docstring_options: {warn_missing_types: false}
