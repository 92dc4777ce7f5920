# Publishes a tag of make release. RELEASING.md says what the repository needs for that.
name: Publish

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 2
          persist-credentials: false
      - name: Refuse a tag that is not on its release's commit
        run: |
          if [ -z "$(git diff --name-only --diff-filter=A HEAD^ HEAD -- "tests/releases/${GITHUB_REF_NAME#v}.tar.xz")" ]; then
            echo "::error::$GITHUB_REF_NAME is not on the commit that make release made for that version"
            exit 1
          fi
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make docs
      - run: .venv/bin/python -m hatchling build
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site

  test:
    needs: build
    uses: ./.github/workflows/linux.yml
    with:
      target: --all

  package:
    needs: test
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  image:
    needs: package
    runs-on: ubuntu-24.04
    if: vars.IMAGE != ''
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - env:
          IMAGE: ${{ vars.IMAGE }}
          LOGIN: ${{ vars.REGISTRY_USER }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          image="$IMAGE:${GITHUB_REF_NAME#v}"
          docker build --tag "$image" .
          docker run --rm "$image" version
          docker login "${IMAGE%%/*}" --username "$LOGIN" --password-stdin <<< "$TOKEN"
          docker push "$image"

  site:
    needs: package
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v4
