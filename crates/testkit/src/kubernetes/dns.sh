# Cluster DNS: dnsmasq serves one hosts file per Service or EndpointSlice, which this script writes from the API.
# As with CoreDNS, a name that has no ready endpoint does not exist. Argument: the address to listen on.
mkdir hosts
dnsmasq --keep-in-foreground --conf-file=/dev/null --user=root --pid-file= --log-facility=/dev/null --no-resolv \
  --no-hosts --local=/#/ --bind-interfaces --listen-address="$1" --addn-hosts="$PWD/hosts" &
dnsmasq=$!

# Follows the objects of one kind. The template prints the lines of an object's file, each ended by a semicolon.
follow() {
  kubectl get "$1" --all-namespaces --watch --output-watch-events --output go-template \
    --template "{{.type}} {{with .object}}{{.metadata.uid}} $2{{end}}{{println}}" |
    while read -r event uid lines; do
      [ "$event" != DELETED ] || lines=
      echo "${lines//;/$'\n'}" >"hosts/.$uid"
      mv "hosts/.$uid" "hosts/$uid"
      kill -HUP $dnsmasq
    done
}

follow services '{{if ne .spec.clusterIP "None"}}{{.spec.clusterIP}} {{.metadata.name}}.{{.metadata.namespace}}.svc.cluster.local{{end}}' &
follow endpointslices '{{$slice := .metadata}}{{range .endpoints}}{{if and .hostname .conditions.ready}}{{index .addresses 0}} {{.hostname}}.{{index $slice.labels "kubernetes.io/service-name"}}.{{$slice.namespace}}.svc.cluster.local;{{end}}{{end}}' &
wait -n
