//! The pod template of an application. Its deployment, its replica set and its pods each have a
//! copy.

use std::collections::BTreeMap;

use crate::dice::Dice;
use crate::meta::Time;

/// A container image.
pub(crate) struct Image {
    pub tag: String,
    pub digest: String,
    pub bytes: usize,
}

impl Image {
    pub(crate) fn new(path: &str, dice: &mut Dice) -> Self {
        Self {
            tag: format!("registry.example.com/{path}:1.{}.{}", dice.below(40), dice.below(9)),
            digest: format!("registry.example.com/{path}@sha256:{}", dice.hex(64)),
            bytes: dice.below(1_000_000_000),
        }
    }
}

/// A container with random arguments and a random environment.
pub(crate) struct Container {
    pub name: String,
    pub image: Image,
    cpu: usize,
    /// The fields before and after the place where a pod mounts its token.
    spec: [String; 2],
    /// The managed fields. A `?` marks those that the apiserver adds, which an applied deployment
    /// does not list.
    fields: String,
}

const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUMES: [&str; 3] = ["config", "tls", "tmp"];

impl Container {
    pub(crate) fn new(name: &str, image: Image, port: usize, dice: &mut Dice) -> Self {
        let mut env = BTreeMap::new();
        for _ in 0..4 + dice.below(21) {
            let [first, second, host, part, space] = [(); 5].map(|()| dice.word());
            let (end, value) = match dice.below(4) {
                0 => (
                    "url",
                    format!(
                        "https://{host}-{part}.{space}.svc.cluster.local:{}/v{}",
                        8_000 + dice.below(1_000),
                        1 + dice.below(3)
                    ),
                ),
                1 => ("timeout_ms", dice.below(30_000).to_string()),
                2 => ("enabled", dice.pick(&["true", "false"]).into()),
                _ => ("id", dice.hex(24)),
            };
            env.insert(
                format!("{first}_{second}_{end}").to_uppercase(),
                (format!("2'{value}'"), "value"),
            );
        }
        for (key, path) in [("POD_NAME", "metadata.name"), ("POD_IP", "status.podIP")] {
            env.insert(
                key.into(),
                (format!("2'' 3(1(1'v1' 2'{path}'))"), "valueFrom( ?. fieldRef)"),
            );
        }
        let password = format!("2'' 3(4(1(1'{name}') 2'password'))");
        env.insert("DB_PASSWORD".into(), (password, "valueFrom( ?. secretKeyRef)"));
        let env_fields: String =
            env.iter().map(|(key, (_, field))| format!("name={key}(. name {field})")).collect();
        let env: String =
            env.iter().map(|(key, (value, _))| format!("7(1'{key}' {value})")).collect();
        let args: String = (0..1 + dice.below(4))
            .map(|_| format!("4'--{}-{}={}'", dice.word(), dice.word(), dice.below(999)))
            .collect();
        let mounts =
            VOLUMES.map(|it| format!("9(1'{it}' 2=0 3'/var/{name}/{it}' 4'' 6'')")).concat();
        let mount_fields =
            VOLUMES.map(|it| format!("mountPath=/var/{name}/{it}(. mountPath name)")).concat();
        let [live, ready] = ["healthz", "ready"].map(|path| {
            format!(
                "(1(2(1'/{path}' 2(1=1 2=0 3'http') 3'' 4'HTTP')) 2={} 3=3 4=10 5=1 6=3)",
                dice.below(30)
            )
        });
        let probe = "( ?. ?failureThreshold httpGet( ?. path port ?scheme )
            initialDelaySeconds ?periodSeconds ?successThreshold timeoutSeconds)";
        let (cpu, metrics) = (50 + 50 * dice.below(8), port + 1_010);
        let spec = [
            format!(
                "1'{name}' 2'{}' {args} 5'' 6(1'http' 2=0 3={port} 4'TCP' 5'') 6(1'metrics' 2=0 \
                 3={metrics} 4'TCP' 5'')
                 {env} 8({}) {mounts}",
                image.tag,
                resources(cpu)
            ),
            format!(
                "10{live} 11{ready} 13'/dev/termination-log' 14'IfNotPresent' 15(1(2'ALL') 6=1 \
                 7=0) 16=0 17=0 18=0 20'File'"
            ),
        ];
        let ports = [port, metrics]
            .map(|it| format!("containerPort={it},protocol=TCP(. containerPort name ?protocol )"))
            .concat();
        let fields = format!(
            "name={name}(. args env( ?. {env_fields}) image ?imagePullPolicy livenessProbe{probe} \
             name ports( ?. {ports})
             readinessProbe{probe} resources( ?. limits( ?. memory) requests( ?. cpu memory))
             securityContext( ?. allowPrivilegeEscalation capabilities( ?. drop) \
             readOnlyRootFilesystem)
             ?terminationMessagePath ?terminationMessagePolicy volumeMounts( ?. {mount_fields}))"
        );
        Self { name: name.into(), image, cpu, spec, fields }
    }

    /// Returns its entry in `containerStatuses`. A running container has an ID and a start time.
    pub(crate) fn status(
        &self,
        token: &str,
        running: Option<(String, Time)>,
        is_ready: bool,
    ) -> String {
        let (Self { name, image: Image { tag, digest, .. }, cpu, .. }, ready) =
            (self, u8::from(is_ready));
        let state = match running {
            None => format!("2(1(1'ContainerCreating' 2'')) 3'' 4=0 5=0 6'{tag}' 7'' 8'' 9=0"),
            Some((id, since)) => format!(
                "2(2(1{since})) 3'' 4={ready} 5=0 6'{tag}' 7'{digest}' 8'containerd://{id}' 9=1
                 10(1'cpu' 2(1'{cpu}m')) 10(1'memory' 2(1'256Mi')) 11({})",
                resources(*cpu)
            ),
        };
        let mounts = VOLUMES.map(|it| format!("12(1'{it}' 2'/var/{name}/{it}' 3=0)")).concat();
        format!("8(1'{name}' {state} {mounts} 12(1'{token}' 2'{TOKEN_PATH}' 3=1))")
    }
}

fn resources(cpu: usize) -> String {
    format!("1(1'memory' 2(1'1Gi')) 2(1'cpu' 2(1'{cpu}m')) 2(1'memory' 2(1'256Mi'))")
}

/// The containers of a pod, and the managed fields of its `PodSpec`.
pub(crate) struct Template {
    pub containers: Vec<Container>,
    /// The fields that a controller manages.
    pub fields: String,
    /// The fields that a person applied.
    pub applied_fields: String,
}

impl Template {
    pub(crate) fn new(containers: Vec<Container>) -> Self {
        let mut fields: Vec<_> = containers.iter().map(|it| it.fields.as_str()).collect();
        fields.sort_unstable();
        let fields = format!(
            "spec(containers({}) ?dnsPolicy nodeSelector ?restartPolicy ?schedulerName \
             securityContext( ?. fsGroup runAsNonRoot)
             ?terminationGracePeriodSeconds volumes( ?. name=config(. configMap( ?. ?defaultMode \
             name) name)
             name=tls(. name secret( ?. ?defaultMode secretName)) name=tmp(. emptyDir name)))",
            fields.concat()
        );
        let words = || fields.split_ascii_whitespace();
        Self {
            containers,
            fields: words().flat_map(|word| [word.trim_start_matches('?'), " "]).collect(),
            applied_fields: words()
                .filter(|word| !word.starts_with('?'))
                .flat_map(|word| [word, " "])
                .collect(),
        }
    }

    /// Returns the `PodSpec`. A pod also has the name of its token's volume and that of its node.
    pub(crate) fn spec(&self, pod: Option<(&str, &str)>) -> String {
        let [volume, mount, place, defaults] = match pod {
            None => ["", "", "8'' 9'' 10''", "24''"].map(String::from),
            Some((token, node)) => [
                format!(
                    "1(1'{token}' 2(26(1(4(1'' 2=3607 3'token')) 1(3(1(1'kube-root-ca.crt') \
                     2(1'ca.crt' 2'ca.crt')))
                     1(2(1(1'namespace' 2(1'v1' 2'metadata.namespace')))) 2=420)))"
                ),
                format!("9(1'{token}' 2=1 3'{TOKEN_PATH}' 4'' 6'')"),
                format!("8'default' 9'default' 10'{node}'"),
                "22(1'node.kubernetes.io/not-ready' 2'Exists' 3'' 4'NoExecute' 5=300)
                 22(1'node.kubernetes.io/unreachable' 2'Exists' 3'' 4'NoExecute' 5=300) 24'' 25=0 \
                 30=1 31'PreemptLowerPriority'"
                    .into(),
            ],
        };
        let name = &self.containers[0].name;
        let containers: String = self
            .containers
            .iter()
            .flat_map(|it| ["2(", &it.spec[0], &mount, &it.spec[1], ")"])
            .collect();
        format!(
            "2(1(1'config' 2(19(1(1'{name}') 3=420))) 1(1'tls' 2(6(1'{name}' 3=420))) 1(1'tmp' \
             2(2(1''))) {volume} {containers}
               3'Always' 4=30 6'ClusterFirst' 7(1'kubernetes.io/os' 2'linux') {place} 11=0 12=0 \
             13=0 14(3=1 5=2000) 16'' 17''
               19'default-scheduler' {defaults})"
        )
    }
}
