# Imports the image whose process holds a pod's namespaces. It is the host's `sleep`, so that nothing is pulled.
mkdir pause
cd pause
sleep=$(command -v sleep)
tar --create --dereference --absolute-names --transform 's,^/,,' --file layer.tar "$sleep" $(ldd "$sleep" | grep -o '/[^ ]*')
cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Entrypoint": ["$sleep", "infinity"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d ' ' -f 1)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar --create manifest.json config.json layer.tar | ctr --namespace k8s.io images import -
